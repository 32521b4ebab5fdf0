"""Read one page of a search for jobs, for the client protocol and HTTP."""

from msgspec.structs import replace

from raftd.common.limits import MAX_FOUND_JOBS, MAX_SEARCHED_BYTES
from raftd.protocol.schema.replies import NotAuthorized
from raftd.protocol.wire import client as w
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import StoredBody
from raftd.server.jobs.tracking.search import body_contains, select_jobs, select_records
from raftd.server.jobs.work_budget import SCANNED_UNITS, SEARCH_UNITS
from raftd.server.listeners.auth.read_permissions import PermissionsGetter
from raftd.server.listeners.native.finished_jobs import describe_record
from raftd.server.listeners.native.reads import describe_job
from raftd.server.node.gateway.ordered_channel import Done, OrderedChannel


def find_jobs(
    channel: OrderedChannel, request: w.FindRequest, get_permissions: PermissionsGetter, done: Done
) -> None:
    """Read a page of a valid search. `done` receives a `JobsFound` or a `NotAuthorized`."""
    search, max_jobs = request.search, min(max(1, request.limit), MAX_FOUND_JOBS)
    needs_bodies = request.body_bytes != 0 or search.body != ""
    unchecked: set[int] = set()  # the selected jobs whose body is on disk

    def query(machine: StateMachine, now_ms: int, *_: int) -> w.JobsFound | NotAuthorized:
        readable = get_permissions().readable
        if "*" not in search.tube and search.tube not in readable:
            return NotAuthorized()
        if search.outcome:
            records, after, is_done = select_records(
                machine, search, readable, now_ms, request.after, max_jobs
            )
            return w.JobsFound([describe_record(*each, now_ms) for each in records], after, is_done)
        page = select_jobs(machine, search, readable, request.after, max_jobs)
        jobs: list[w.JobInfo] = []
        size_bytes = 0
        for job in page.jobs:
            if size_bytes >= MAX_SEARCHED_BYTES:
                return w.JobsFound(jobs, jobs[-1].id, is_done=False)
            if isinstance(job.body, StoredBody):
                unchecked.add(job.id)
            info = describe_job(machine, job, now_ms, readable)
            jobs.append(info if needs_bodies else replace(info, body=b""))
            size_bytes += len(jobs[-1].body) + machine.tracking.find_details(job.id).size_bytes
            size_bytes += len(info.traits)
        return w.JobsFound(jobs, page.after, page.is_done)

    def bodies_loaded(found: object, index: int) -> None:
        if isinstance(found, w.JobsFound):
            jobs = [
                replace(job, body=job.body[: request.body_bytes])
                for job in found.jobs
                if job.id not in unchecked or body_contains(job.body, search.body)
            ]
            found = replace(found, jobs=jobs)
        done(found, index)

    channel.read(query, bodies_loaded, lambda machine: SEARCH_UNITS // SCANNED_UNITS)
