"""The one mechanism behind `trio_extreme.aio` and `trio_extreme.blocking`.

A face is an object that stands for one of the library's, which lives in Trio's thread. What both faces share is written
once, as coroutines. Those of the blocking face never suspend, because its `wait` blocks.
"""
