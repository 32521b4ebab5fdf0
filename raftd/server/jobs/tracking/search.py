"""Searching for jobs in bounded pages.

Each page scans the next jobs in id order, or the next records of a tube's history. A job that
matches during the whole search is therefore found exactly once. A search that concerns few jobs
scans only these (`tube_jobs.py`).

There is no index: it would cost memory and time for every put, whereas searches are rare.
"""

from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from functools import cache
from heapq import merge
from typing import NamedTuple

from raftd.common.limits import MAX_SEARCHED_BYTES, MAX_SEARCHED_JOBS
from raftd.protocol.schema.operations import Headers
from raftd.protocol.schema.search import Search
from raftd.server.jobs.auth.grants import Patterns
from raftd.server.jobs.containers.job_records import JobRecord
from raftd.server.jobs.model.job import Job, JobState, StoredBody
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking.error_kinds import classify, find_last_error
from raftd.server.jobs.tracking.tube_jobs import Part, list_ids
from raftd.server.jobs.workflows import parents_and_replacements

#: The size with which the classification of an error counts toward `MAX_SEARCHED_BYTES`.
_CLASSIFIED_BYTES = 16 << 10
_JSON_SPACE = b" \t\r\n"


class SearchPage(NamedTuple):
    """The jobs that one page has selected. Unless `is_done`, the next page starts after `after`."""

    jobs: list[Job]
    after: int
    is_done: bool


def select_tubes(pattern: str, readable: Container[str]) -> Callable[[str], bool]:
    """Return the test whether a tube matches a name or a pattern, and is in `readable`."""
    matches = Patterns([pattern]).matches
    return cache(lambda name: name != "" and matches(name) and name in readable)


def select_jobs(
    queue: Queue, search: Search, readable: Container[str], after: int, max_jobs: int
) -> SearchPage:
    """Return up to `max_jobs` of the next matching jobs from tubes in `readable`.

    A body on disk counts as a match. The caller must load it, and check it with `body_contains`.
    """
    is_hidden = search.origin != "" and search.origin not in readable
    tube, is_searched = queue.tubes.get(search.tube), select_tubes(search.tube, readable)
    is_empty = "*" not in search.tube and (tube is None or not tube.jobs)
    if is_hidden or (is_empty and not search.includes_dead_letters):
        return SearchPage([], after, is_done=True)
    start = after or (queue.last_id + 1 if search.is_newest_first else 0)
    # Each page would check all tubes, unless the search has only one.
    has_one_tube = "*" not in search.tube and not search.includes_dead_letters
    is_listed = has_one_tube or len(queue.tubes) <= MAX_SEARCHED_JOBS
    parts = _list_parts(queue, search, is_searched) if is_listed else None
    ids = list_ids(queue, parts, start, MAX_SEARCHED_JOBS, search.is_newest_first)
    jobs: list[Job] = []
    searched_bytes = 0
    for id in ids:
        job = queue.jobs[id]
        if not is_searched(job.tube.name) and not (
            search.includes_dead_letters
            and is_searched(queue.policy_record(job).origin)
            and job.tube.name in readable
        ):
            continue
        if _has_state(queue, job, search):
            searched_bytes += len(job.body) if search.body else 0
            searched_bytes += _count_text(queue, job, search)
            if _has_texts(queue, job, search):
                jobs.append(job)
            if len(jobs) >= max_jobs or searched_bytes >= MAX_SEARCHED_BYTES:
                return SearchPage(jobs, id, is_done=False)
    return SearchPage(jobs, ids[-1] if ids else after, len(ids) < MAX_SEARCHED_JOBS)


def _list_parts(queue: Queue, search: Search, is_searched: Callable[[str], bool]) -> Iterator[Part]:
    """Yield the tubes and states that can hold a matching job."""
    if search.includes_dead_letters:  # a dead letter can be in any tube
        for tube in queue.tubes.values():
            if tube.dead > tube.dead_buried:
                yield tube, JobState
            elif tube.dead or (tube.buried.count and is_searched(tube.name)):
                yield tube, [JobState.BURIED]
        return
    states = [JobState[search.state.upper()]] if search.state else JobState
    for name in filter(is_searched, queue.tubes) if "*" in search.tube else [search.tube]:
        if (tube := queue.tubes[name]).jobs:
            yield tube, states


class RecordPage(NamedTuple):
    """The ids and records that one page has selected. `after` is the number of a record."""

    records: list[tuple[int, JobRecord]]
    after: int
    is_done: bool


def select_records(
    queue: Queue, search: Search, readable: Container[str], now_ms: int, after: int, max_jobs: int
) -> RecordPage:
    """Return up to `max_jobs` of the next matching records from tubes in `readable`."""
    history, searched_bytes = queue.policies.history, 0
    found: list[tuple[int, JobRecord]] = []
    names = queue.kept.history.holdings if "*" in search.tube else [search.tube]
    tubes = filter(select_tubes(search.tube, readable), names)
    scans = (history.scan(tube, after, search.is_newest_first) for tube in tubes)
    scan = merge(*scans, reverse=search.is_newest_first)
    for count, (after, id) in enumerate(scan, 1):
        record = history.find(id, now_ms)
        if record is not None and search.outcome in ("any", record.outcome):
            searched_bytes += record.measure()
            if _matches_record(record, search):
                found.append((id, record))
        is_full = len(found) >= max_jobs or searched_bytes >= MAX_SEARCHED_BYTES
        if is_full or count >= MAX_SEARCHED_JOBS:
            return RecordPage(found, after, is_done=False)
    return RecordPage(found, after, is_done=True)


def _matches_record(record: JobRecord, search: Search) -> bool:
    return (
        search.group in ("", record.group)
        and _contains(record.error, search.error)
        and _has_headers(record.headers, search)
        and body_contains(record.body, search.body)
    )


def body_contains(body: bytes, text: str) -> bool:
    """Return whether a body contains `text`, ignoring case.

    If the body is not UTF-8, only the case of ASCII letters is ignored. So that JSON matches as
    people see it, its escapes count as characters, and a text with a quote ignores white space.
    """
    if '"' in text:
        body = body.translate(None, _JSON_SPACE)
        text = text.encode().translate(None, _JSON_SPACE).decode()
    if not text.isascii():  # otherwise comparing bytes is enough, and several times faster
        if body.isascii():
            return _contains(body.decode("raw_unicode_escape", "ignore"), text)
        with suppress(UnicodeDecodeError):
            return _contains(body.decode(), text)
    return not text or text.encode().lower() in body.lower()


def _contains(whole: str, part: str) -> bool:
    return part.casefold() in whole.casefold()


def _has_state(queue: Queue, job: Job, search: Search) -> bool:
    if search.origin and queue.policy_record(job).origin != search.origin:
        return False
    if search.group and queue.workflows.find_group_name(job.id) != search.group:
        return False
    if search.parent and _find_parent_id(queue, job, search) != search.parent:
        return False
    if search.includes_dead_letters:
        is_buried = search.state == "failed" and job.state is JobState.BURIED
        return is_buried or queue.policy_record(job).dead_reason != ""
    return not search.state or search.state == job.state.name.lower()


def _find_parent_id(queue: Queue, job: Job, search: Search) -> int | None:
    """Return the job's parent. Only a search for dead jobs includes children that have ended."""
    if search.includes_dead_letters or search.origin:
        return parents_and_replacements.find_parent_id(queue, job)
    return queue.workflows.parent_ids.get(job.id)


def _count_text(queue: Queue, job: Job, search: Search) -> int:
    """Return an upper bound for the size of the error and headers that the search compares."""
    error_bytes = len(queue.clients.errors.get(job.id) or "") if search.error else 0
    error_bytes += _CLASSIFIED_BYTES if search.error_kind else 0
    return error_bytes + (queue.tracking.find_details(job.id).size_bytes if search.headers else 0)


def _has_texts(queue: Queue, job: Job, search: Search) -> bool:
    if search.error and not _contains(queue.clients.errors.get(job.id) or "", search.error):
        return False
    if search.error_kind and classify(*find_last_error(queue, job)).id != search.error_kind:
        return False
    if search.headers and not _has_headers(queue.tracking.find_details(job.id).headers, search):
        return False
    return isinstance(job.body, StoredBody) or body_contains(job.body, search.body)


def _has_headers(present: Headers, search: Search) -> bool:
    """Compare values exactly: they often identify tenants, whose IDs can differ only in case."""
    return all(
        any(text == value and known.casefold() == name.casefold() for known, text in present)
        for name, value in search.headers
    )
