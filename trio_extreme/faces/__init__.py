"""The one mechanism behind `trio_extreme.aio` and `trio_extreme.blocking`.

A face is an object that stands for one of the library's, which lives in Trio's thread. Both faces share their code,
which is written as coroutines. In the blocking face they never suspend, because its `wait` blocks.

Start with `classes.py`, which lists the derived classes, and `calls.py`, which carries one call to Trio's thread.
`on_asyncio.py` and `on_threads.py` wait for a call, and run its callbacks.
"""
