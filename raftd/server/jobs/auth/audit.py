"""The audit log of user, membership and tube changes, and of removals of jobs in bulk."""

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import islice

from msgspec.structs import replace

from raftd.protocol.schema import users as g
from raftd.protocol.schema.tube_purposes import is_internal
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.session import NO_NODE, AnySession, ClientSession
from raftd.server.jobs.state import Queue

#: Milliseconds for which the record of a removal also counts further requests. A command removes
#: jobs in many small requests, whose records would displace all others.
REMOVAL_PERIOD_MS = 60_000
#: The number of latest records that are searched for such a record.
MAX_SEARCHED_RECORDS = 32
#: A request that removes jobs from more tubes has a single record, with the target `*`.
MAX_RECORDED_TUBES = 4


def find_user(queue: Queue, session: AnySession) -> str:
    """Return the user's name, or "" if the session is unauthenticated."""
    return queue.access.find_user(session.login, queue.now_ms) or ""


def record(
    queue: Queue,
    session: AnySession,
    action: str,
    target: str,
    user: str | None = None,
    log: deque[g.Record] | None = None,
    jobs: int = 0,
) -> None:
    """Add a record. `log` defaults to the tube audit log, and `user` to the session's user.

    If the action can remove the acting user, look up the name first and pass it as `user`.
    """
    if not queue.rules.has_access_control:
        return
    node, _ = (
        (session.attached_to or (NO_NODE, 0)) if isinstance(session, ClientSession) else session.key
    )
    access = queue.access
    logs = (access.records, access.tube_audit_records)
    number = 1 + max((records[-1].number for records in logs if records), default=0)
    user = find_user(queue, session) if user is None else user
    (access.tube_audit_records if log is None else log).append(
        g.Record(number, queue.applied_index, queue.now_ms, user, node, action, target, jobs)
    )


def add_to_recent(queue: Queue, session: AnySession, action: str, target: str, jobs: int) -> bool:
    """Add removed jobs to the user's recent record of this action. Return whether there is one."""
    records, key = queue.access.tube_audit_records, (find_user(queue, session), action, target)
    for position, found in enumerate(islice(reversed(records), MAX_SEARCHED_RECORDS), 1):
        if queue.now_ms - found.time_ms >= REMOVAL_PERIOD_MS:
            break
        if (found.user, found.what, found.to) == key:
            records[-position] = replace(found, jobs=found.jobs + jobs)
            return True
    return False


@contextmanager
def record_removals(
    queue: Queue, session: AnySession, action: str, jobs: Iterable[Job], is_bulk: bool
) -> Iterator[None]:
    """Record how many of `jobs` the block removes or cancels.

    Unless `is_bulk`, only add them to a recent record, because the last request of a command can
    name a single job. The frameworks routinely remove their own data, which is not recorded.
    """
    cancelled, cleanups = queue.tracking.cancelled, queue.workflows.cleanups
    tubes = {job.id: job.tube.name for job in jobs if job.id not in cancelled}
    unmarked = {id for id in tubes if id not in cleanups}
    yield
    counts = Counter(
        tube
        for id, tube in tubes.items()
        if id not in queue.jobs or id in cancelled or (id in cleanups and id in unmarked)
    )
    removed = {tube: count for tube, count in counts.items() if not is_internal(tube)}
    if len(removed) > MAX_RECORDED_TUBES:
        removed = {g.ALL_TUBES: sum(removed.values())}
    for tube, count in removed.items():
        if not add_to_recent(queue, session, action, tube, count) and is_bulk:
            record(queue, session, action, tube, jobs=count)


def was_recorded_last(queue: Queue, session: AnySession, action: str, target: str) -> bool:
    """Return whether the latest tube record is for the same user, action and target."""
    records = queue.access.tube_audit_records
    if not records:
        return False
    last = records[-1]
    return (last.user, last.what, last.to) == (find_user(queue, session), action, target)


def describe_changes(changes: list[g.Change]) -> Iterator[tuple[str, str]]:
    """Yield the action and target of each user or permission change."""
    for change in changes:
        match change:
            case g.AddUser():
                yield "add-user", change.user
            case g.RemoveUser():
                yield "remove-user", change.user
            case g.SetPassword(password=password):
                yield "set-password" if password is not None else "remove-password", change.user
            case g.AddGrant(user, g.Grant(right, tubes, is_denied)):
                yield "deny" if is_denied else "grant", f"{user} {right} {tubes}"
            case g.RemoveGrant(user, g.Grant(right, tubes, is_denied)):
                yield "remove-denial" if is_denied else "revoke", f"{user} {right} {tubes}"
            case g.AddToken(token=token):
                yield "create-token", f"{change.user} {token}"
            case g.RemoveToken(token=token):
                yield "revoke-token", f"{change.user} {token}"
            case g.SetQuota(quota=quota):
                rates = f"{quota.jobs_per_s} jobs/s {quota.bytes_per_s} bytes/s"
                counts = f"{quota.connections} connections {quota.tubes} tubes"
                yield "set-quota", f"{change.user} {rates} {counts}"
