"""Clients for `raftd chaos` that use groups, parent jobs, pipelines and replacing.

Each feature has one producer. The workers are shared, and fail at random. A job's body is its name,
followed by the names of the steps after it. `workflow_checks.py` checks the records.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random

from raftd.client import Client, Job, NotFound, Successor
from raftd.lab.chaos.workflow_checks import AttemptRecord, ParentRecord, SeriesRecord, check
from raftd.lab.chaos.workload import ThreadedWorkload, perform
from raftd.protocol.connection.url import HostPort

_ORDERED, _LIMITED = "workflows.ordered", "workflows.limited"
_PARENTS, _STEPS, _REPLACED = "workflows.parents", "workflows.steps", "workflows.replaced"
_TUBES = (_ORDERED, _LIMITED, _PARENTS, _STEPS, _REPLACED)
_GROUP_LIMIT = 2
_POLICIES: dict[str, dict[str, object]] = {
    _ORDERED: {"ordered": True, "on_dead": "continue", "backoff": [0.05]},
    _LIMITED: {"group_concurrency": _GROUP_LIMIT},
}
_GROUPS = 2
#: Number of jobs in a put to a group, of children of a parent, and of steps of a pipeline.
_SIZE = 4
_TTR_S = 4.0
_WORKERS = 5
_FAILURE_RATE = 0.2
#: Maximum duration of an attempt, and mean interval between a producer's rounds, in seconds.
_MAX_WORK_S = 0.04
_PUT_PAUSE_S = 0.6
#: Polling interval for unfinished jobs, in seconds.
_CHECK_INTERVAL_S = 0.1

#: A function that puts the jobs of one round, given a client and a name for them.
_PutRound = Callable[[Client, Random, str], None]


class WorkflowWorkload(ThreadedWorkload):
    """Clients that exercise groups, parents and atomic steps. Call `check` at the end."""

    def __init__(self) -> None:
        super().__init__()
        self._policies_set = threading.Event()
        self._series: dict[str, SeriesRecord] = {}
        self._parents: list[ParentRecord] = []
        self._attempts: list[AttemptRecord] = []
        self._rounds: dict[str, _PutRound] = {
            "group": self._put_groups,
            "parent": self._put_parent,
            "pipeline": self._put_pipeline,
            "replacement": self._put_replacements,
        }

    def start(self, addresses: list[HostPort]) -> None:
        runs: list[Callable[[], None]] = [self._supervise]
        for kind in self._rounds:
            runs.append(partial(self._produce, self._connect(addresses, f"{kind} producer"), kind))
        for number in range(_WORKERS):
            client = self._connect(addresses, f"workflow worker {number}")
            runs.append(partial(self._run_worker, client))
        self._start_threads(runs)

    def check(self) -> None:
        """Add the violations to `problems`, and the numbers of checks to `counts`."""
        attempts = list(self._attempts)
        self.problems += check(list(self._series.values()), self._parents, attempts)
        kinds = Counter(attempt.name.split()[0] for attempt in attempts)
        self.counts["attempts in workflows checked"] = len(attempts)
        self.counts.update({f"  of {kind}s": kinds[kind] for kind in self._rounds})

    def _supervise(self) -> None:
        """Set the policies. Then wait until the producers have stopped and the tubes are empty."""
        client = self._clients[0]
        for tube, policy in _POLICIES.items():
            self._retry(partial(client.set_policy, tube, policy))
        self._policies_set.set()
        self._stop_putting.wait()
        for thread in self._threads[1 : 1 + len(self._rounds)]:
            thread.join()
        for tube in _TUBES:
            while self._retry(partial(_count_jobs, client, tube)):
                if self._stop_working.wait(_CHECK_INTERVAL_S):
                    return
        self.is_done = True

    # -- producers ----------------------------------------------------------------------------

    def _produce(self, client: Client, kind: str) -> None:
        random = Random(client.core.token)
        self._policies_set.wait()
        for number in count():
            self._rounds[kind](client, random, f"{kind} {number}")
            if self._stop_putting.wait(random.expovariate(1 / _PUT_PAUSE_S)):
                return

    def _put_groups(self, client: Client, random: Random, name: str) -> None:
        for tube, limit in ((_ORDERED, 1), (_LIMITED, _GROUP_LIMIT)):
            group = f"group-{random.randrange(_GROUPS)}"
            names = [f"{name} in {tube} job {number}" for number in range(_SIZE)]
            # Priorities must not reorder the jobs of an ordered group.
            put = partial(client.put_many, tube, names, priority=random.randrange(3), group=group)
            self._retry(partial(put, ttr=_TTR_S, key=names[0]))
            self._series.setdefault(f"{tube} {group}", SeriesRecord(limit)).names += names

    def _put_parent(self, client: Client, random: Random, name: str) -> None:
        """Put a parent whose first child adds a sibling when it ends."""
        record = ParentRecord(name, [f"{name} child {number}" for number in range(_SIZE)])
        id = self._retry(partial(client.open_parent, _PARENTS, name, ttr=_TTR_S, key=name))
        bodies = ["\n".join(record.children[:2]), *record.children[2:]]
        put = partial(client.put_many, _STEPS, bodies, parent=id, key=record.children[0])
        self._retry(partial(put, ttr=_TTR_S))
        record.closed_s = time.monotonic()
        self._parents.append(record)
        with suppress(NotFound):  # an earlier try has closed it, and it is done
            self._retry(partial(client.close_parent, id))

    def _put_pipeline(self, client: Client, random: Random, name: str) -> None:
        names = [f"{name} step {number}" for number in range(_SIZE)]
        self._retry(partial(client.put, _STEPS, "\n".join(names), ttr=_TTR_S, key=name))
        self._series[name] = SeriesRecord(1, names=names)

    def _put_replacements(self, client: Client, random: Random, name: str) -> None:
        series = self._series[name] = SeriesRecord(1, is_replaced=True)
        for version in (f"{name} version {number}" for number in range(_SIZE)):
            put = partial(client.put_unique, _REPLACED, version, name, replace=True, key=version)
            self._retry(partial(put, ttr=_TTR_S, delay=random.choice((0, _MAX_WORK_S))))
            series.names.append(version)

    # -- workers ------------------------------------------------------------------------------

    def _run_worker(self, client: Client) -> None:
        random = Random(client.core.token)
        for job in client.jobs(*_TUBES, prefetch=1):
            started_s = time.monotonic()
            self._stop_working.wait(random.uniform(0, _MAX_WORK_S))
            name, _, rest = job.body.decode().partition("\n")
            attempt = AttemptRecord(name, job.id, job.token, started_s, time.monotonic())
            attempt.is_last = random.random() >= _FAILURE_RATE
            attempt.children = (job.children.total, job.children.done) if job.children else None
            self._attempts.append(attempt)
            attempt.ended = perform(partial(_end_attempt, job, attempt.is_last, rest))


def _end_attempt(job: Job, is_last: bool, next_body: str) -> None:
    if not is_last:
        job.fail("simulated failure")
    elif next_body:
        job.delete(put=[Successor(_STEPS, next_body, ttr=_TTR_S, parent=job.parent)])
    else:
        job.delete()


def _count_jobs(client: Client, tube: str) -> int:
    stats = client.stats(tube)
    return stats.ready + stats.blocked + stats.reserved + stats.delayed if stats else 0
