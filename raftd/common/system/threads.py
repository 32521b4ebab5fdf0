"""Raise an exception in another thread."""

import ctypes


def raise_in_thread(thread_id: int, kind: type[BaseException]) -> None:
    """Raise `kind` at the thread's next Python instruction. An unknown thread is ignored."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), ctypes.py_object(kind))
