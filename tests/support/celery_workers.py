"""Works around a fault of Celery, for the tests in which it replaces workers and polls its broker.

Celery asks Linux to kill each worker when its parent ends. For Linux, the parent is the thread that forked. With a
polled broker, a supervisor thread forks the replacements, and it ends early in a shutdown. A replacement that is killed
then loses its task, or keeps the lock of the pool's queue, for which the main process waits for ever.
"""

KEEP_REPLACEMENTS = """
import ctypes
import sys
from celery.signals import worker_process_init

PR_SET_PDEATHSIG = 1

@worker_process_init.connect
def outlive_the_supervisor_thread(**_):
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(0))
"""
"""Code for the module of a Celery app."""
