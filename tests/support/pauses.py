"""The conditions under which a test measures the pauses of a node in its own process."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager

from raftd.server.listeners.runtime.garbage_collector import _DISABLED_THRESHOLD, _YOUNG_THRESHOLD


@contextmanager
def collect_like_a_node() -> Iterator[None]:
    """Freeze the existing objects and disable full collections.

    Freezing alone still allows a full collection of the new objects, at a point that depends on
    earlier tests.
    """
    thresholds = gc.get_threshold()
    gc.freeze()
    gc.set_threshold(_YOUNG_THRESHOLD, thresholds[1], _DISABLED_THRESHOLD)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
        gc.unfreeze()
