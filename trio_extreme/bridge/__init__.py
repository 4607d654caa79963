"""The bridge from asyncio and threads to Trio, which implements `trio_extreme.aio` and `trio_extreme.blocking`.

The library is written for Trio. So each connection of these APIs runs Trio in a background thread, which these files
call "Trio's thread". The user gets wrappers, which forward each call to the library's objects in that thread.

Both APIs share their code, which is written as coroutines. In the blocking API they never suspend, because its `wait`
blocks.

Start with `classes.py`, which lists the wrapped classes, and `calls.py`, which carries one call to Trio's thread.
`on_asyncio.py` and `on_threads.py` wait for a call, and run its callbacks.
"""
