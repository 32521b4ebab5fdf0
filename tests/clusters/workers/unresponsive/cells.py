"""The kinds of workers, the ways in which they are away, and the events at their node."""

from math import inf
from typing import NamedTuple

from tests.clusters.workers.failed_jobs.harness import WORKERS, Worker

#: What a worker does while it has a job.
WAYS = (
    "intermittent",  # its handler blocks for one second at a time
    "blocked",  # its handler makes one long blocking call, which releases the GIL
    "gil",  # the call holds the GIL
    "stopped",  # its processes receive SIGSTOP
    "killed",  # they receive SIGKILL
    "lost",  # its machine sends no more packets
)
#: What then happens at its node, a follower in a cluster of three.
EVENTS = (
    "none",
    "restart",  # SIGTERM, and a new start
    "kill",  # SIGKILL, and no new start
    "outage",  # the other two nodes are down for a while, so there is no quorum
)

#: The ways in which a client keeps running, by its place relative to the handler.
SAME_LOOP = WAYS[:1]
OTHER_THREAD = WAYS[:2]
OTHER_PROCESS = WAYS[:3]

_DAY_S = 86_400


class Kind(NamedTuple):
    """A kind of worker, with room for two jobs."""

    worker: Worker
    client_runs_in: tuple[str, ...]
    silence_limit_s: float | None  # as requested
    ttr_s: float = 3_600  # unless a framework sets it


def _extend(name, options):
    return WORKERS[name]._replace(command=f"{WORKERS[name].command} {options}")


def _loop(arguments):
    command = f"tests.clusters.workers.unresponsive.loops {arguments}"
    return WORKERS["loop-blocking"]._replace(application="handlers", command=command)


KINDS = {
    "work-threads": Kind(_extend("work-threads", "--concurrency 2"), OTHER_THREAD, inf),
    "work-asyncio": Kind(_extend("work-asyncio", "--concurrency 2"), OTHER_THREAD, inf),
    "work-command": Kind(_extend("work-command", "--concurrency 2"), OTHER_PROCESS, inf),
    "django": Kind(_extend("django", "--concurrency 2"), OTHER_THREAD, inf),
    "blocking": Kind(_loop("blocking"), OTHER_THREAD, None),
    "blocking-limit10": Kind(_loop("blocking 10"), OTHER_THREAD, 10),
    "blocking-ttr12": Kind(_loop("blocking inf"), OTHER_THREAD, inf, ttr_s=12),
    "asyncio": Kind(_loop("asyncio"), SAME_LOOP, None),
    "asyncio-limit120": Kind(_loop("asyncio 120"), SAME_LOOP, 120),
    "twisted": Kind(_loop("twisted"), SAME_LOOP, None),
    "twisted-limit120": Kind(_loop("twisted 120"), SAME_LOOP, 120),
    "celery-prefork": Kind(_extend("celery-prefork", "--concurrency=2"), OTHER_PROCESS, 120),
    "celery-threads": Kind(_extend("celery-threads", "--concurrency=2"), OTHER_THREAD, _DAY_S),
    "celery-solo": Kind(_extend("celery-solo", "--prefetch-multiplier=2"), OTHER_THREAD, _DAY_S),
    "celery-gevent": Kind(_extend("celery-gevent", "--concurrency=2"), SAME_LOOP, _DAY_S),
    "dramatiq": Kind(_extend("dramatiq", "--threads 2"), OTHER_THREAD, _DAY_S),
    "taskiq": Kind(_extend("taskiq", "--max-async-tasks 2"), SAME_LOOP, _DAY_S),
}


class Cell(NamedTuple):
    event: str
    kind: str
    way: str

    def __str__(self):
        return "-".join(self)

    @property
    def is_client_running(self):
        return self.way in KINDS[self.kind].client_runs_in

    @property
    def is_dead(self):
        return self.way in ("killed", "lost")


class Observation(NamedTuple):
    """The result of a cell. Times are in seconds since its worker went away."""

    #: When the event began and ended. Only an outage has a duration.
    event_s: float
    event_end_s: float
    #: When the time to run would have ended without another touch.
    ttr_end_s: float
    #: When the worker lost its job, or None.
    loss_s: float | None
    #: Whether the worker received a second job while it was away.
    has_received_job: bool
    #: How often the first job started, and whether both jobs finished in the end.
    runs: int
    has_finished: bool
