"""Links from the keys of results to the jobs of their tasks.

No worker stores a result if a task's job is declared dead, is cancelled or expires. The sender of a
task therefore stores the job's id beside the result's key, so that a reader can ask the cluster for
the job's outcome. A link can also list other keys, such as those of a chord's members. Readers
store nothing, so a task that is kicked or replayed is pending again.

Links are written and removed in the background, and can be evicted. Without a link, a reader only
waits for the result.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple

from raftd.client.brokers.batches import Steps, run_steps, to_rejection
from raftd.client.brokers.follow_ups import mark_broker_puts
from raftd.client.brokers.store_names import NEVER_S, to_tube, to_unique
from raftd.client.calls import jobs as job_calls
from raftd.client.calls import puts as put_calls
from raftd.client.calls.base import Call
from raftd.client.core.pending_requests import ignore
from raftd.client.drivers.base import Driver
from raftd.client.errors import NotAuthorized, RaftdError
from raftd.client.results import JobInfo, JobResult
from raftd.client.url import parse_addresses
from raftd.wire.client import JobFound

if TYPE_CHECKING:
    from raftd.client import AsyncClient, Client

log = logging.getLogger("raftd.client")

#: Seconds for which a link is kept after its task is due.
_LINK_S = 86_400
#: Seconds that a worker has to store a task's own error after it has buried the job.
_BURIED_S = 10
_DESCRIPTIONS = {
    "dead": "is dead",
    "cancelled": "was cancelled",
    "expired": "has expired",
    "removed": "was removed",
}
#: The tubes in which this process is not allowed to store links.
_forbidden: set[str] = set()


class Ending(NamedTuple):
    """The reason why a key has no result."""

    #: A job's outcome, or `member` for a chord with a member that has ended.
    cause: str
    text: str


def is_connected_to(client: Driver, url: str | None) -> bool:
    """Return whether `url` names a node of the client's cluster, in which its job ids are valid."""
    with client._lock:
        known = {(target.host, target.port) for target in client.core.nodes.targets}
    return not known.isdisjoint(parse_addresses(url))


class ResultLinks:
    """The links in the tube `results;NAME`."""

    def __init__(self, client: Driver, name: str) -> None:
        self._client = client
        self._tube = to_tube(name)

    def set(self, key: str, target: int | list[str], delay_s: float = 0) -> None:
        """Link a key to a job that is due after `delay_s`, or to the keys that it depends on."""
        if self._tube in _forbidden:
            return
        body, ttl_s = json.dumps(target).encode(), min(_LINK_S + max(0, delay_s), NEVER_S)
        unique = put_calls.check_unique(to_unique(key, "link"), replace=True)
        options = put_calls.PutOptions(delay=NEVER_S, ttl=ttl_s, unique=unique, is_pinned=False)
        with mark_broker_puts():
            call = put_calls.put_unique(self._tube, body, options)
        with self._client._lock:
            self._client._start_call(call, self._link_stored)

    def _link_stored(self, reply: object) -> None:
        if isinstance(reply, NotAuthorized) and self._tube not in _forbidden:
            _forbidden.add(self._tube)
            log.warning("cannot record the jobs of tasks in tube %s: %s", self._tube, reply)

    def remove(self, key: str) -> None:
        """Remove the link of a task that has stored its result."""

        def link_found(reply: object) -> None:
            if isinstance(reply, JobFound) and reply.job is not None:
                self._client._start_call(job_calls.delete_many([reply.job.id])[0], ignore)

        with self._client._lock:
            self._client._start_call(self._read(key), link_found)

    def find_endings(
        self, client: Client, keys: Sequence[str], until_s: float = inf
    ) -> dict[str, Ending]:
        """Return the endings of the keys whose jobs have ended without running to completion."""
        return dict(run_steps(client, self._search(keys, frozenset()), until_s=until_s)[0])

    async def find_ending_async(self, client: AsyncClient, key: str) -> Ending | None:
        """Return the ending of one key. See `find_endings`."""
        steps, results = self._search([key], frozenset()), None
        try:
            while True:
                results = [await _call_async(client, call) for call in steps.send(results)]
        except StopIteration as end:
            return dict(end.value).get(key)

    def _read(self, key: str) -> Call[Any]:
        return job_calls.read_unique(self._tube, to_unique(key, "link"), _decode)

    def _search(self, keys: Sequence[str], visited: frozenset[str]) -> Steps[dict[str, Ending]]:
        """Return the endings by key."""
        links = dict(zip(keys, (yield [self._read(key) for key in keys]), strict=True))
        ids = {key: link for key, link in links.items() if isinstance(link, int)}
        outcomes = yield [job_calls.wait(id, 0) for id in ids.values()]
        ended = {
            key: result
            for key, result in zip(ids, outcomes, strict=True)
            if isinstance(result, JobResult) and result.outcome != "done"
        }
        jobs = yield [job_calls.peek(result.id) for result in ended.values()]
        endings = {
            key: _describe(result)
            for (key, result), job in zip(ended.items(), jobs, strict=True)
            if not _was_just_buried(job)
        }
        lists = {key: link for key, link in links.items() if isinstance(link, list)}
        visited = visited.union(keys)
        if members := {member for link in lists.values() for member in link} - visited:
            found = yield from self._search(sorted(members), visited)
            for key, link in lists.items():
                if causes := [found[member] for member in link if member in found]:
                    endings[key] = Ending("member", causes[0].text)
        return endings


async def _call_async(client: AsyncClient, call: Call[Any]) -> Any:
    try:
        return await client._call(call)
    except RaftdError as error:
        return to_rejection(call, error)


def _decode(reply: JobFound) -> object:
    with suppress(ValueError):
        return reply.job and json.loads(reply.job.body)
    return None


def _was_just_buried(job: object) -> bool:
    if not isinstance(job, JobInfo) or job.death or job.buried_for is None:
        return False
    return job.buried_for < _BURIED_S


def _describe(result: JobResult) -> Ending:
    text = f"job {result.id} {_DESCRIPTIONS[result.outcome]}"
    return Ending(result.outcome, f"{text}: {result.error}" if result.error else text)
