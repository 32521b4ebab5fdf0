"""Write a snapshot.

Every node that supports the cluster's feature level can load the snapshot: newer fields are
omitted, and newer piece types are written only if their state exists.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import groupby, islice
from operator import attrgetter, itemgetter
from typing import Any, cast, get_args
from zlib import crc32

import msgspec

from raftd.common.limits import LIMITS, MAX_KEY_LENGTH, MIN_STORED_BODY_BYTES
from raftd.protocol.schema.levels import downgrade
from raftd.server.jobs.containers.job_records import JobRecords
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.job import JobState, ResultRecord, StoredBody
from raftd.server.jobs.model.session import AnySession, ConnectionSession
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.snapshot import format as p
from raftd.server.jobs.state import Clients, Policies, Queue
from raftd.server.jobs.workflows.tables import Workflows

_ITEM_BYTES = 64  # per-item overhead
#: Number of fields of a `FinishedJob` without `Rules.has_kept_data`, and without `keeps_results`.
_OLD_RESULT_FIELDS, _OWNED_RESULT_FIELDS = 5, 7
#: Number of kinds of kept data without `Rules.has_budgets`.
_OLD_KINDS = 3
#: Integers encode faster than members of an enum.
_STATE_NUMBERS = tuple(map(int, JobState))


def dump(
    queue: Queue, piece_bytes: int = LIMITS.snapshot_piece_bytes, *, omit_locations: bool = False
) -> Iterator[bytes]:
    """Yield the encoded snapshot pieces of `queue`, which must not change during the iteration.

    `piece_bytes` is the approximate size limit for a piece. Items are never split across pieces.
    With `omit_locations`, large bodies are reduced to their size and checksum, and inherited
    endings are omitted, so that all nodes yield the same bytes.
    """
    return map(p.encode, list_pieces(queue, piece_bytes, omit_locations))


def list_pieces(queue: Queue, piece_bytes: int, omit_locations: bool) -> Iterator[p.Piece]:
    """Yield the pieces that `dump` encodes."""
    for piece in _dump(queue, piece_bytes, omit_locations):
        # Jobs have no field to omit, and visiting each of them would be slow.
        yield piece if type(piece) is p.JobsPiece else downgrade(piece, queue.level)


def _dump(queue: Queue, piece_bytes: int, omit_locations: bool) -> Iterator[p.Piece]:
    max_items = max(1, piece_bytes // _ITEM_BYTES)
    max_named_items = max(1, piece_bytes // (_ITEM_BYTES + MAX_KEY_LENGTH))
    yield p.HeadPiece(*(getattr(queue, name) for name in p.HeadPiece.__struct_fields__))
    tubes = queue.tubes.values()
    rows = (
        (
            tube.name,
            tube.pause_ms,
            tube.pause_until_ms,
            tube.total_jobs,
            tube.cmd_delete,
            tube.cmd_pause_tube,
        )
        for tube in tubes
    )
    yield from map(p.TubesPiece, _batches(rows, max_named_items))
    yield from _dump_jobs(queue, piece_bytes, omit_locations)
    yield from _dump_policies(queue.policies, max_named_items)
    if queue.rules.has_budgets:
        result_sets = (
            (*key, row.owner, row.is_dropped)
            for key, row in sorted(queue.result_sets.by_key.items())
        )
        yield from map(p.ResultSetsPiece, _batches(result_sets, max_named_items))
    yield from _dump_results(queue, piece_bytes)
    lasting = queue.policies.lasting.by_id
    lasting_keys = ((id, lasting[id]) for id in lasting.sorted_ids())
    yield from map(p.LastingKeysPiece, _batches(lasting_keys, max_named_items))
    yield from _dump_history(queue.policies.history, piece_bytes)
    yield from _dump_endings(queue, max_named_items, omit_locations)
    yield from map(p.CancelledPiece, _batches(sorted(queue.tracking.cancelled), max_named_items))
    yield from map(p.WithoutRoomPiece, _batches(sorted(queue.tracking.without_room), max_items))
    yield from _dump_groups(queue, max_named_items)
    yield from _dump_turns(queue, max_named_items)
    yield from _dump_dependencies(queue.workflows, max_items)
    for kind in get_args(p.SideTablePiece):
        yield from _dump_side_table(queue, kind, piece_bytes)
    for tube in tubes:
        for items in _batches(tube.buried, max_items):
            yield p.BuriedPiece(tube.name, [id for _, id in items])
    gateways = [gateway for _, gateway in sorted(queue.gateways.items())]
    yield p.GatewaysPiece([(row.node, row.incarnation, row.is_open, row.seq) for row in gateways])
    sessions = [session for gateway in gateways for session in gateway.sessions.values()]
    for session in sessions:
        waits = (session.waiting, session.wait_until_ms, session.deadline_soon_ms)
        yield p.SessionPiece(
            session.key, session.used.name, list(session.watched), *waits, session.name
        )
        yield from _dump_reserved(session, max_items)
    yield from _dump_tube_sets(queue.clients, max_named_items)
    yield from _dump_clients(queue.clients, max_items)
    for closing in queue.closing:
        yield from _dump_closing(queue, closing)
        if closing.name or closing.owner:
            yield p.WorkerPiece(closing.name, closing.owner)
        yield from _dump_reserved(closing, max_items)
    for tube in tubes:
        yield from _dump_waiters(tube, max_items)
    for node, unreachable in sorted(queue.unreachable.items()):
        for skipped in [*_batches(unreachable.skipped, max_named_items)] or [[]]:
            yield p.UnreachablePiece(node, unreachable.since_ms, skipped)
    yield from map(p.UndispatchedPiece, _batches(queue.undispatched, max_named_items))
    schedules = queue.schedules
    if schedules.last_version:
        yield p.SchedulesPiece(schedules.last_version, [])
    yield from _dump_access(queue, sessions, max_named_items)
    for schedule in schedules.by_name.values():  # one piece each: bodies can be large
        yield p.SchedulesPiece(schedules.last_version, [msgspec.structs.astuple(schedule)])
    yield from map(
        p.CompletedSchedulesPiece, _batches(schedules.completed.items(), max_named_items)
    )
    if queue.directories:
        yield p.DirectoriesPiece(sorted(queue.directories.items()))
    yield from map(p.TopicsPiece, _batches(queue.declarations, max_named_items))
    owners = ((name, owner) for name, owner in queue.declarations.items() if owner)
    yield from map(p.OwnersPiece, _batches(owners, max_named_items))
    leases = ((tube.name, tube.lease) for tube in tubes if tube.lease is not None)
    yield from map(p.LeasesPiece, _batches(leases, max_named_items))
    yield from map(p.KeptTubesPiece, _batches(sorted(queue.kept_by_pause), max_named_items))
    pause_owners = sorted((name, owner) for name, owner in queue.kept_by_pause.items() if owner)
    yield from map(p.OwnersPiece, _batches(pause_owners, max_named_items))
    keys: Iterable[tuple[str, Any]] = (
        (key, used if used.lineage else used[:-1]) for key, used in queue.keys.used.items()
    )
    yield from map(p.KeysPiece, _batches(keys, max_named_items))
    yield from map(p.ProtectedKeysPiece, _batches(queue.keys.protected, max_named_items))
    if queue.is_memory_low:
        yield p.LowMemoryPiece(queue.low_memory)
    if queue.rules.enforces_limits:
        yield from _dump_capacity(queue, max_named_items)
    if departures := sorted(row for row in queue.tracking.departures.items() if row[1]):
        yield p.DeparturesPiece(departures)
    if queue.tracking.erased_index:
        yield p.ErasuresPiece(queue.tracking.erased_index)
    yield p.EndPiece()


def _batches[T](items: Iterable[T], max_items: int) -> Iterator[list[T]]:
    """Yield `items` in lists of up to `max_items`, one for each piece."""
    iterator = iter(items)
    while batch := list(islice(iterator, max_items)):
        yield batch


def _sized_batches[T](
    items: Iterable[T], size_of: Callable[[T], int], piece_bytes: int
) -> Iterator[list[T]]:
    """Yield `items` in lists of about `piece_bytes`, one for each piece."""
    batch: list[T] = []
    size_bytes = 0
    for item in items:
        size = size_of(item) + _ITEM_BYTES
        if batch and size_bytes + size > piece_bytes:
            yield batch
            batch, size_bytes = [], 0
        batch.append(item)
        size_bytes += size
    if batch:
        yield batch


# -- jobs and policies --------------------------------------------------------------------------


def _dump_jobs(queue: Queue, piece_bytes: int, omit_locations: bool) -> Iterator[p.Piece]:
    numbers = {name: number for number, name in enumerate(queue.tubes)}
    rows: list[Any] = []
    size_bytes = 0
    ready, buried = JobState.READY, JobState.BURIED
    for job in queue.jobs.sorted_values():
        state, body, activity = job.state, job.body, job.activity
        # Normalize `deadline_ms`: unused values and old burial positions can differ between nodes.
        deadline_ms = 0
        if state is not ready:
            deadline_ms = job.burial_position if state is buried else job.deadline_ms
        if omit_locations and len(body) >= MIN_STORED_BODY_BYTES:
            crc = body.crc if isinstance(body, StoredBody) else crc32(body)
            body = StoredBody(0, 0, len(body), crc)
        # This is a `JobRow`. A tuple is created faster.
        row = (
            job.id, numbers[job.tube.name], job.pri, activity.delay_ms, job.ttr_ms, body,
            job.created_ms, _STATE_NUMBERS[state], deadline_ms, activity.holder, job.token,
            activity.reserves, activity.timeouts, activity.releases, activity.buries,
            activity.kicks,
        )  # fmt: skip
        rows.append((*row, activity.retry_since_ms) if activity.retry_since_ms else row)
        size_bytes += _ITEM_BYTES + (len(body) if type(body) is bytes else _ITEM_BYTES)
        if size_bytes >= piece_bytes:
            yield p.JobsPiece(rows)
            rows, size_bytes = [], 0
    if rows:
        yield p.JobsPiece(rows)


def _dump_policies(policies: Policies, max_items: int) -> Iterator[p.Piece]:
    counts = (policies.last_version, policies.died, policies.expired, policies.dropped)
    rows = (
        (tube.name, tube.version, tube.policy, tube.bucket_full_us, tube.limited_until_ms)
        for tube in policies.tubes.values()
        if tube.policy
    )
    for batch in _batches(rows, max_items):
        yield p.PoliciesPiece(*counts, batch)
    if any(counts) and not policies.tubes:
        yield p.PoliciesPiece(*counts, [])
    yield from map(p.TaskDeclarationsPiece, _batches(policies.declarations.items(), max_items))
    records: Iterator[Any] = (
        (id, *msgspec.structs.astuple(record))
        for id, record in policies.policy_records.sorted_items()
    )
    yield from map(p.PolicyRecordsPiece, _batches(records, max_items))


def _dump_results(queue: Queue, piece_bytes: int) -> Iterator[p.Piece]:
    rows: Iterable[tuple[int, Any]] = queue.policies.finished.jobs.items()
    if not queue.rules.keeps_results:
        count = _OWNED_RESULT_FIELDS if queue.rules.has_kept_data else _OLD_RESULT_FIELDS
        rows = ((id, job[:count]) for id, job in rows)
    extras = queue.policies.finished.extras
    for has_extras, part in groupby(rows, lambda row: row[0] in extras):
        if has_extras:
            extended = ((id, job, extras[id]) for id, job in part)
            batches = _sized_batches(
                extended, lambda row: len(row[1].result) + row[2].measure(), piece_bytes
            )
            yield from map(p.ResultExtrasPiece, batches)
        else:
            plain = _sized_batches(part, lambda row: len(row[1][4]), piece_bytes)
            yield from map(p.FinishedPiece, plain)


def _dump_history(table: JobRecords, piece_bytes: int) -> Iterator[p.Piece]:
    rows = ((id, table.by_id[id]) for id in table.by_id.sorted_ids())
    for batch in _sized_batches(rows, lambda row: row[1].measure(), piece_bytes):
        yield p.JobRecordsPiece(table.last_number, batch)
    if table.last_number and not table.by_id.count:
        yield p.JobRecordsPiece(table.last_number, [])


def _dump_endings(queue: Queue, max_items: int, omit_inherited: bool) -> Iterator[p.Piece]:
    table = queue.tracking.endings
    old: Iterable[tuple[Any, ...]] = table
    if queue.rules.has_kept_data:
        yield from map(p.OwnedEndingsPiece, _batches(table, max_items))
        old = () if omit_inherited else ((id, *ending) for id, ending in table.inherited.items())
    for outcome, endings in groupby(old, itemgetter(2)):
        for rows in _batches(map(itemgetter(0, 1), endings), max_items):
            yield p.EndingsPiece(False, outcome, rows)


def _dump_capacity(queue: Queue, max_items: int) -> Iterator[p.Piece]:
    evicted, releasing = list(queue.kept.evicted.values()), list(queue.policies.finished.releasing)
    values = (cast(ResultRecord, queue.jobs[id]) for _, id in queue.result_records.expiring)
    if queue.rules.has_budgets:
        rows = ((row.id, row.key, *row.keeping) for row in values)
        yield p.SpacePiece(queue.space, evicted, releasing, queue.result_records.unconverted)
        yield from map(p.KeptResultRecordsPiece, _batches(rows, max_items))
        errors = ((id, row.owner) for id, row in queue.kept_errors.sorted_items())
        yield from map(p.ErrorOwnersPiece, _batches(errors, max_items))
    else:
        old_rows = ((row.id, row.key, row.keeper.owner) for row in values)
        yield p.SpacePiece(
            queue.space, evicted[:_OLD_KINDS], releasing, queue.result_records.unconverted
        )
        yield from map(p.ResultRecordsPiece, _batches(old_rows, max_items))
    owners = sorted(queue.schedules.owners.items())
    yield from map(p.ScheduleOwnersPiece, _batches(owners, max_items))
    intervals = sorted(queue.schedules.paused_next_ms.items())
    yield from map(p.PausedIntervalsPiece, _batches(intervals, max_items))
    bases = ((name, tube.base) for name, tube in queue.policies.tubes.items() if any(tube.base))
    yield from map(p.TubeBasesPiece, _batches(bases, max_items))


def _dump_side_table(
    queue: Queue, kind: type[p.SideTablePiece], piece_bytes: int
) -> Iterator[p.Piece]:
    """Yield the pieces of one `kind` of `SideTablePiece`."""
    table = attrgetter(kind.table)(queue)
    rows = table.sorted_items()
    return map(kind, _sized_batches(rows, lambda item: table.measure(item[1])[0], piece_bytes))


def _dump_groups(queue: Queue, max_items: int) -> Iterator[p.Piece]:
    for name, tube in queue.tubes.items():
        if (groups := tube.groups) is not None:
            fields = (name, groups.turn, groups.last_position, groups.timer_ms)
            rows = ((row.name, row.rules, row.turn, row.held_by) for row in groups.by_name.values())
            yield from (p.GroupsPiece(*fields, batch) for batch in _batches(rows, max_items))
            retried = (row for row in groups.by_name.values() if row.retry_turn)
            turns = ((name, row.name, row.retry_turn, row.retry_pri, None) for row in retried)
            yield from (p.TurnsPiece([*batch]) for batch in _batches(turns, max_items))
            for names in _batches(groups.outdated, max_items):
                yield p.OutdatedGroupsPiece(name, names)
    members = queue.workflows.members.sorted_items()
    places = ((id, member.group.name, member.position, member.holds) for id, member in members)
    yield from map(p.MembersPiece, _batches(places, max_items))


def _dump_turns(queue: Queue, max_items: int) -> Iterator[p.Piece]:
    get_own = attrgetter(
        *("yield_until_ms", "yield_pri", "owes_turn", "next_retry_pri"),
        *("turn", "gives_way_until_ms", "waits_for"),
    )
    rows = (
        (name, "", tube.retry_turn, tube.retry_pri, get_own(tube))
        for name, tube in queue.tubes.items()
        if tube.turn
        or tube.retry_turn
        or tube.waits_for
        or tube.yield_until_ms
        or tube.gives_way_until_ms
    )
    yield from (p.TurnsPiece([*batch]) for batch in _batches(rows, max_items))


def _dump_dependencies(workflows: Workflows, max_items: int) -> Iterator[p.Piece]:
    for id, parent in workflows.parents.sorted_items():
        outcomes = sorted(parent.outcomes.items())
        fields = (id, parent.is_open, outcomes, parent.timer_ms, parent.cancelled_up_to)
        for start in range(0, len(parent.children) or 1, max_items):
            children = parent.children[start : start + max_items].tolist()
            losses = parent.lacked, parent.forgotten, parent.result_loss
            yield p.ParentPiece(*fields, children, parent.period_ms, *losses)
    yield from map(p.ReplacementsPiece, _batches(sorted(workflows.replacements.items()), max_items))


# -- sessions -----------------------------------------------------------------------------------


def _dump_reserved(session: AnySession, max_items: int) -> Iterator[p.Piece]:
    if session.delivered_token is not None:
        yield p.DeliveredPiece(session.delivered_token)
    if session.absent_since_ms:
        yield p.AbsentPiece(session.absent_since_ms)
    for reserved in _batches(session.reserved, max_items):
        yield p.ReservationsPiece([(id, token) for token, id in reserved])


def _dump_tube_sets(clients: Clients, max_items: int) -> Iterator[p.Piece]:
    for number, tube_set in clients.tube_sets.items():
        rows = ((tube.name, tube_set.ranks.get(tube, ())) for tube in tube_set.tubes)
        for batch in _batches(rows, max_items):
            yield p.TubeSetPiece(number, tube_set.takes_turns, batch)
    yield from map(p.UnsettledSetsPiece, _batches(clients.unsettled_sets, max_items))


def _dump_clients(clients: Clients, max_items: int) -> Iterator[p.Piece]:
    if clients.last_number:
        yield p.ClientsPiece(clients.last_number, list(clients.detaching))
    for session in clients.sessions.values():
        fields = (session.epoch, session.attached_to, session.until_ms, session.last_id)
        liveness = (session.is_silent, session.patience_ms)
        yield p.ClientPiece(
            session.number, session.token, *fields, session.name, tuple(session.declared), *liveness
        )
        for wait in session.waits.values():
            yield p.WaitPiece(
                wait.request_id,
                [tube.name for tube in wait.tubes],
                wait.credit,
                wait.is_subscription,
                wait.is_suspended,
                wait.until_ms,
                wait.pushed,
                list(wait.unconfirmed),
                wait.reports_start,
                wait.takes_turns,
                wait.tube_set.number if wait.tube_set else 0,
            )
            if wait.concurrency:
                recent_timeouts = session.recent_timeouts.get(wait.request_id, 0)
                yield p.UnfinishedPiece(
                    wait.request_id, wait.concurrency, recent_timeouts, list(wait.unfinished)
                )
        replies = (
            (id, None, reply) if isinstance(reply, list) else (id, reply, [])
            for id, reply in session.replies.items()
        )
        # Use smaller batches, because a reply can contain hundreds of jobs.
        for rows in _batches(replies, max(1, max_items // 64)):
            yield p.RepliesPiece(rows, [])
        if session.late_replies:
            yield p.RepliesPiece([], sorted(session.late_replies.items()))
        yield from _dump_reserved(session, max_items)
    for number, tube_set in clients.tube_sets.items():
        for ids in _batches((wait.id[1:] for wait in tube_set.waiters), max_items):
            yield p.SetWaitersPiece(number, ids)
    yield from map(p.PrefetchedPiece, _batches(sorted(clients.prefetched), max_items))


def _dump_closing(queue: Queue, session: AnySession) -> Iterator[p.Piece]:
    if not isinstance(session, ConnectionSession) or not session.watched:
        yield p.EndedPiece(session.key) if session.releases else p.ClosingPiece(session.key)
        return
    # Do not restore a closed session's timer if it has already fired.
    wait_until_ms, deadline_soon_ms = (
        due_ms if (due_ms, kind, session.id) in queue.timers else 0
        for due_ms, kind in (
            (session.wait_until_ms, Kind.WAIT),
            (session.deadline_soon_ms, Kind.SOON),
        )
    )
    yield p.ClosedPiece(
        session.key,
        session.incarnation,
        session.used.name,
        list(session.watched),
        session.waiting,
        wait_until_ms,
        deadline_soon_ms,
    )
    if session.releases:
        yield p.ReleasesPiece()


def _dump_waiters(tube: Tube, max_items: int) -> Iterator[p.Piece]:
    """Yield the waiters in the oldest format that can represent them."""
    has_clients = any(not isinstance(waiter, ConnectionSession) for waiter in tube.waiters)
    has_closed = any(
        isinstance(waiter, ConnectionSession) and waiter.is_closed for waiter in tube.waiters
    )
    for waiters in _batches(tube.waiters, max_items):
        ids = [waiter.id for waiter in waiters]
        if has_clients:
            yield p.WaitingPiece(tube.name, ids)
        elif has_closed:
            yield p.AllWaitersPiece(tube.name, ids)
        else:
            yield p.WaitersPiece(tube.name, [id[:2] for id in ids])


def _dump_access(
    queue: Queue, sessions: list[ConnectionSession], max_items: int
) -> Iterator[p.Piece]:
    access = queue.access
    for user in access.users.values():
        row = msgspec.structs.replace(user, tokens=list(user.tokens.items()))
        yield p.UserPiece(msgspec.structs.astuple(row))
    logins: list[p.LoginRow] = [
        (session.key, session.login, "") for session in sessions if session.login
    ]
    logins += [
        (session.key, session.login, session.owner)
        for session in queue.clients.sessions.values()
        if session.owner or session.login
    ]
    yield from map(p.LoginsPiece, _batches(logins, max_items))
    yield from map(p.HoldersPiece, _batches(sorted(access.holders.items()), max_items))
    for is_tube_log, log in ((False, access.records), (True, access.tube_audit_records)):
        for records in _batches(log, max_items):
            yield p.RecordsPiece(is_tube_log, records)
