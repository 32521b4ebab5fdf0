"""Links from the keys of results to the jobs of their tasks.

No worker stores a result if a task's job is buried, dies, is cancelled or expires. The put of a
task therefore names *link keys*: in these cases, the cluster stores the job's id as a link beside
the result's key, and a reader asks for that job's outcome. A task that is kicked or replayed is
thus pending again. A link can also list other keys, such as that of a chord. A job has few link
keys, so its sender makes any further keys *aliases* of the first.

A key that several jobs share, such as that of a chord's header, names only the last job that has
stopped. If that job runs again, the reader follows the list of the key's members.

Links can be evicted. Without a link, a reader only waits for the result.
"""

import json
from collections.abc import Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache
from typing import NamedTuple

from raftd.client import internal
from raftd.client.brokers.batches import Steps
from raftd.client.brokers.follow_ups import mark_broker_puts
from raftd.client.brokers.store_names import to_tube
from raftd.client.calls import jobs as job_calls
from raftd.client.calls import result_records as record_calls
from raftd.client.calls.base import Call
from raftd.client.core.pending_requests import ignore
from raftd.client.drivers.base import Driver
from raftd.client.results import JobInfo, JobResult
from raftd.common.limits import MAX_LINK_KEYS
from raftd.protocol.connection.url import parse_addresses, url_or_default
from raftd.protocol.schema.operations import LinkKeys
from raftd.protocol.schema.tube_purposes import to_unique
from raftd.protocol.wire.client import JobFound

#: Seconds for which a list of keys is kept.
_LINK_S = 86_400
#: Seconds that a worker has to store a task's own error after it has buried the job.
_BURIED_S = 10
_DESCRIPTIONS = {
    "dead": "is dead",
    "cancelled": "was cancelled",
    "expired": "has expired",
    "removed": "was removed",
}
_parse_addresses = lru_cache(parse_addresses)  # it would take a tenth of the time to send a task


class Ending(NamedTuple):
    """The reason why a key has no result."""

    #: A job's outcome, or `member` for a chord with a member that has ended.
    cause: str
    text: str


class AwaitedResults(NamedTuple):
    """The keys in the store `name` of the cluster at `url` whose values depend on a task.

    Other tasks can have the same `shared_keys`.
    """

    url: str | None
    name: str
    keys: Sequence[str]
    shared_keys: Sequence[str] = ()


#: The id and the results of the task that Celery's backend has last announced to the transport.
next_task: ContextVar[tuple[str, AwaitedResults] | None] = ContextVar("raftd_task", default=None)


def prepare_link_keys(
    client: Driver, results: AwaitedResults | None, timeout_s: float | None = None
) -> LinkKeys | None:
    """Return the link keys for a task's put, and store its aliases. Other clusters have none."""
    if results is None or not _is_connected_to(client, results.url):
        return None
    shared, keys = results.shared_keys[: MAX_LINK_KEYS - 1], results.keys
    own = keys[: MAX_LINK_KEYS - len(shared)]
    for key in [*keys[len(own) :], *results.shared_keys[len(shared) :]]:
        ResultLinks(client, results.name, timeout_s).set(key, keys[0])
    return LinkKeys(to_tube(results.name), _to_uniques(own), _to_uniques(shared))


def _to_uniques(keys: Sequence[str]) -> tuple[str, ...]:
    return tuple(to_unique(key, "link") for key in keys)


def to_members_key(key: str) -> str:
    """Return the key whose link lists the tasks that share `key`."""
    return f"{key} members"


def _is_connected_to(client: Driver, url: str | None) -> bool:
    return not internal.find_addresses(client).isdisjoint(_parse_addresses(url_or_default(url)))


class ResultLinks:
    """The links in the tube `results;NAME`."""

    def __init__(self, client: Driver, name: str, timeout_s: float | None = None) -> None:
        self._client = client
        self._timeout_s = timeout_s
        self._tube = to_tube(name)

    def set(self, key: str, others: list[str] | str) -> None:
        """Link a key to those that it depends on, or make it an alias. This does not wait."""
        body = json.dumps(others).encode()
        with mark_broker_puts():
            call = record_calls.store_result_record(
                self._tube, to_unique(key, "link"), body, _LINK_S
            )
        call = internal.with_timeout(self._client, call, self._timeout_s)
        internal.submit_all(self._client, [(call, ignore)])

    def read(self, key: str) -> Call[object]:
        return job_calls.read_unique(self._tube, to_unique(key, "link"), _decode)

    def searching(
        self, keys: Sequence[str], visited: frozenset[str] = frozenset()
    ) -> Steps[dict[str, Ending]]:
        """Return the endings of the keys whose jobs have ended without running to completion."""
        links = dict(zip(keys, (yield [self.read(key) for key in keys]), strict=True))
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
        lists |= {key: [to_members_key(key)] for key in ids if key not in endings}
        aliases = {key: link for key, link in links.items() if isinstance(link, str)}
        lists |= {key: [link, to_members_key(key)] for key, link in aliases.items()}
        visited = visited.union(keys)
        found = dict(endings)
        if members := {member for link in lists.values() for member in link} - visited:
            found |= yield from self.searching(sorted(members), visited)
        for key, link in lists.items():
            if key in aliases and aliases[key] in found:
                endings[key] = found[aliases[key]]
            elif causes := [found[member] for member in link if member in found]:
                endings[key] = Ending("member", causes[0].text)
        return endings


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
