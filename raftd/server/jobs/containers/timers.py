"""State machine timers, sorted by log time. A canceled timer is removed immediately."""

from enum import IntEnum

from raftd.server.jobs.containers.sorted_pages import SortedPages


class Kind(IntEnum):
    """Type of a timer.

    Simultaneous timers fire in type order, so jobs become ready before waits end.
    """

    DELAY = 0  # a job's delay expires; id: job
    PAUSE = 1  # a tube's pause expires; id: tube name
    TTR = 2  # a reservation expires; id: job
    SOON = 3  # a waiting session receives DEADLINE_SOON; id: (node, session, incarnation)
    WAIT = 4  # a reserve times out; id: (node, session, incarnation)
    CLIENT_WAIT = 5  # a client session's reserve times out; id: (0, session, request)
    DETACHED = 6  # a detached client session expires; id: session number
    RATE = 7  # a rate-limited tube resumes; id: tube name
    EXPIRE = 8  # a job's time to live expires; id: job
    UNUSED = 9  # a tube expires, unless it was used in the meantime; id: tube name
    TIME_LIMIT = 10  # an attempt has run for too long; id: job
    PARENT = 11  # a parent job expires, stops waiting, or cancels a child; id: job
    GROUP_RULES = 12  # the next group takes the rules of a changed policy; id: tube name
    DEAD = 13  # a dead job is removed; id: job


TimerId = int | str | tuple[int, int, int]
Timer = tuple[int, Kind, TimerId]  # log time in ms, kind, id
Timers = SortedPages[Timer]
