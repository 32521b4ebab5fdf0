"""Reduce a plan to the events needed to reproduce a failure."""

from collections.abc import Callable

from raftd.lab.sim.plan import Event


def minimise(
    events: list[Event],
    fails: Callable[[list[Event]], bool],
    progress: Callable[[int], None] = lambda remaining: None,
) -> list[Event]:
    """Remove as many events as possible while the remaining plan still fails.

    Try removing each half of the plan, then progressively smaller chunks, until every remaining
    event is necessary. Call `progress` with the number of remaining events.
    """
    size = max(1, len(events) // 2)
    while True:
        has_dropped = False
        start = 0
        while start < len(events):
            reduced = events[:start] + events[start + size :]
            if fails(reduced):
                events = reduced
                has_dropped = True
                progress(len(events))
            else:
                start += size
        if size == 1 and not has_dropped:
            return events
        size = max(1, size // 2)
