"""Load a snapshot, one piece at a time, so that a large state does not stall the node.

The pieces must arrive in the order in which `write.py` yields them. They contain no counts, timers
or indexes, so the loader derives these from the objects that it creates.
"""

from array import array
from collections.abc import Iterable
from operator import attrgetter

from msgspec.structs import replace

from raftd.common.errors import UNDECODABLE, CorruptionError, TooOld
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.server.jobs import placement
from raftd.server.jobs.auth.users import User
from raftd.server.jobs.capacity import framework_results
from raftd.server.jobs.capacity.kept_data import KINDS
from raftd.server.jobs.capacity.sizes import text_bytes
from raftd.server.jobs.containers.schedule_table import Schedule
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import (
    NO_ACTIVITY,
    URGENT_PRI,
    Activity,
    Job,
    JobState,
    Keeping,
    StoredBody,
    share_number,
)
from raftd.server.jobs.model.policy_record import PolicyRecord
from raftd.server.jobs.model.session import (
    NO_NODE,
    AnySession,
    ClientSession,
    ConnectionSession,
    GatewayState,
    TubeSet,
    UnreachableGateway,
    Wait,
)
from raftd.server.jobs.model.tube import Tube, Waiter
from raftd.server.jobs.policies import records
from raftd.server.jobs.sessions import tube_sets, waits
from raftd.server.jobs.snapshot import format as p
from raftd.server.jobs.workflows import groups, parents_and_replacements, turns
from raftd.server.jobs.workflows.tables import Parent


def check_level(level: int, known_level: int) -> None:
    """Raise TooOld if the state requires a higher feature level than `known_level`."""
    if level > known_level:
        raise TooOld(
            f"the snapshot requires feature level {level}, but this version supports only level "
            f"{known_level}: install a newer version"
        )


def load(
    pieces: Iterable[bytes], known_level: int = FEATURE_LEVEL, machine: StateMachine | None = None
) -> StateMachine:
    """Load a state machine from a snapshot.

    `machine` must be new. Raises CorruptionError, or TooOld if the state requires a newer version.
    """
    loader = Loader(machine, known_level)
    for piece in pieces:
        loader.feed(piece)
    return loader.finish()


def list_stored_bodies(piece: bytes) -> list[StoredBody]:
    """Return the locations of the bodies in files to which an intact piece refers."""
    decoded = p.decode(piece)
    rows = decoded.rows if isinstance(decoded, p.JobsPiece) else ()
    return [row.body for row in rows if isinstance(row.body, StoredBody)]


class Loader:
    """Builds a state machine from the pieces that `dump` yields, in order."""

    def __init__(
        self, machine: StateMachine | None = None, known_level: int = FEATURE_LEVEL
    ) -> None:
        """`machine` must be new. `known_level` is the highest supported feature level."""
        self._known_level = known_level
        self._machine = machine if machine is not None else StateMachine()
        self._tubes: list[Tube] = []
        self._session: AnySession | None = None  # last loaded session
        self._detaching: list[int] = []
        self._is_complete = False
        self._names: dict[str, str] = {}

    def feed(self, piece: bytes) -> None:
        """Load a piece.

        Raises CorruptionError if it is invalid, and TooOld if the state requires a newer version.
        """
        try:
            self._load(p.decode(piece))
        except (*UNDECODABLE, KeyError, IndexError) as error:
            raise CorruptionError(f"the snapshot contains invalid data: {error!r}") from None

    def finish(self) -> StateMachine:
        """Return the state machine. Raises CorruptionError if pieces are missing."""
        if not self._is_complete:
            raise CorruptionError("the snapshot is incomplete")
        return self._machine

    def _load(self, piece: p.Piece) -> None:
        if isinstance(piece, p.SideTablePiece):
            self._load_side_table(piece)
            return
        machine = self._machine
        access, policies, schedules = machine.access, machine.policies, machine.schedules
        match piece:
            case p.HeadPiece():
                # Check the level first, because later pieces may use a newer format.
                check_level(piece.level, self._known_level)
                for name in piece.__struct_fields__:
                    setattr(machine, name, getattr(piece, name))
            case p.TubesPiece():
                for row in piece.rows:
                    self._load_tube(row)
            case p.JobsPiece():
                for job_row in piece.rows:
                    self._load_job(job_row)
            case p.BuriedPiece():
                self._load_buried(machine.tubes[piece.tube], piece.ids)
            case p.GatewaysPiece():
                for node, incarnation, is_open, seq in piece.rows:
                    machine.gateways[node] = GatewayState(node, incarnation, is_open, seq)
            case p.TurnsPiece():
                for turn_row in piece.rows:
                    self._load_turn(*turn_row)
            case p.UndispatchedPiece():
                machine.undispatched.update((name, machine.tubes[name]) for name in piece.tubes)
            case p.PoliciesPiece():
                policies.last_version, policies.died = piece.last_version, piece.died
                policies.expired, policies.dropped = piece.expired, piece.dropped
                for policy_row in piece.rows:
                    self._load_policy(policy_row)
            case p.TaskDeclarationsPiece():
                policies.declarations.update(piece.rows)
            case p.PolicyRecordsPiece():
                for record in piece.rows:
                    self._load_policy_record(machine.jobs[record[0]], PolicyRecord(*record[1:]))
            case p.FinishedPiece() | p.ResultExtrasPiece():
                for id, finished, *extras in piece.rows:
                    tube, owner = self._share(finished.tube), self._share(finished.owner)
                    policies.finished.add(
                        id, finished._replace(tube=tube, owner=owner), "", *extras
                    )
            case p.LastingKeysPiece():
                for id, lasting in piece.rows:
                    policies.lasting.add(id, lasting)
            case p.JobRecordsPiece():
                policies.history.last_number = piece.last_number
                for id, ended in piece.rows:
                    tube, worker = self._share(ended.tube), self._share(ended.worker)
                    policies.history.add(id, replace(ended, tube=tube, worker=worker))
            case p.SchedulesPiece():
                schedules.last_version = piece.last_version
                for schedule_row in piece.rows:
                    schedules.add(Schedule(*schedule_row))
            case p.CompletedSchedulesPiece():
                schedules.completed.update(piece.rows)
            case p.UserPiece(row=user):
                access.replace(user[0], User(*user[:4], dict(user[4]), *user[5:]))
            case p.HoldersPiece():
                access.holders.update(piece.rows)
            case p.RecordsPiece():
                log = access.tube_audit_records if piece.is_tube_log else access.records
                log.extend(piece.rows)
            case p.DirectoriesPiece():
                machine.directories.update(piece.rows)
            case p.TopicsPiece():
                for name in piece.names:
                    machine.declarations.add(name, "")
                    machine.tubes[name].is_declared = True
            case p.OwnersPiece():
                for name, owner in piece.rows:
                    if name in machine.kept_by_pause and name not in machine.declarations:
                        machine.kept_by_pause.add(name, owner)
                    else:
                        machine.declarations.add(name, owner)
            case p.LeasesPiece():
                for name, lease in piece.rows:
                    machine.tubes[name].lease = lease
                    if lease.timer_ms:
                        machine.timers.add((lease.timer_ms, Kind.UNUSED, name))
            case p.KeptTubesPiece():
                for name in piece.names:
                    machine.kept_by_pause.add(machine.tubes[name].name, "")
            case p.KeysPiece():
                for key, used in piece.rows:
                    machine.keys.add(key, used)
            case p.ProtectedKeysPiece():
                for key in piece.keys:
                    machine.keys.set_protected(key, True)
            case p.LowMemoryPiece():
                machine.low_memory = piece.low_memory
            case p.CancelledPiece():
                machine.tracking.cancelled.update(piece.ids)
            case p.WithoutRoomPiece():
                machine.tracking.without_room.update(piece.ids)
            case p.ErasuresPiece():
                machine.tracking.erased_index = piece.index
            case p.DeparturesPiece():
                machine.tracking.departures.update(piece.rows)
            case p.EndingsPiece():
                for id, name in piece.rows:
                    if machine.rules.has_kept_data:
                        machine.tracking.endings.inherited[id] = self._share(name), piece.outcome
                    else:
                        machine.tracking.endings.load(id, name, piece.outcome, "")
            case p.GroupsPiece() | p.OutdatedGroupsPiece() | p.MembersPiece():
                self._load_groups(piece)
            case p.ParentPiece():
                self._load_parent(piece)
            case p.ReplacementsPiece():
                machine.workflows.replacements.update(piece.rows)
            case _ if isinstance(piece, p.CapacityPiece):
                self._load_capacity(piece)
            case p.EndPiece():
                machine.restore_limits()
                machine.clients.detaching.update(
                    (number, machine.clients.sessions[number]) for number in self._detaching
                )
                self._is_complete = True
            case _:
                self._load_session_piece(piece)

    def _share(self, name: str) -> str:
        """Return one string for all items that have the same owner or tube."""
        return self._names.setdefault(name, name)

    # -- tubes and jobs -----------------------------------------------------------------------

    def _load_tube(self, row: p.TubeRow) -> None:
        tube = self._machine.tube(row[0])
        (
            _,
            tube.pause_ms,
            tube.pause_until_ms,
            tube.total_jobs,
            tube.cmd_delete,
            tube.cmd_pause_tube,
        ) = row
        self._tubes.append(tube)
        if tube.pause_until_ms:
            self._machine.timers.add((tube.pause_until_ms, Kind.PAUSE, tube.name))

    def _load_policy(self, row: p.PolicyRow) -> None:
        tube = self._machine.policies.tubes[row[0]] = self._machine.tubes[row[0]]
        _, tube.version, tube.policy, tube.bucket_full_us, tube.limited_until_ms = row
        self._machine.policies.histories += tube.policy.has_history
        if tube.limited_until_ms:
            self._machine.timers.add((tube.limited_until_ms, Kind.RATE, tube.name))

    def _load_policy_record(self, job: Job, record: PolicyRecord) -> None:
        self._machine.policies.policy_records[job.id] = record
        self._machine.policies.unique_key_bytes += text_bytes(record.unique)
        records.add_to_dead_count(self._machine, job.tube, record.dead_reason != "")
        if job.state is JobState.BURIED:
            records.count_dead_buried(self._machine, job, 1)
        if record.unique and not record.dead_reason:
            self._machine.policies.unique[job.tube.name, record.unique] = job
        if record.expires_ms and not record.has_expired:
            self._machine.timers.add((record.expires_ms, Kind.EXPIRE, job.id))

    def _load_job(self, row: p.JobRow) -> None:
        machine = self._machine
        id, tube, activity = row.id, self._tubes[row.tube], NO_ACTIVITY
        if row.reserves or row.delay_ms or row.kicks:
            counters = (row.reserves, row.timeouts, row.releases, row.buries, row.kicks)
            activity = Activity(row.delay_ms, row.holder, *counters, row.retry_since_ms)
        pri, ttr_ms = share_number(row.pri), share_number(row.ttr_ms)
        job = Job(pri, id, tube, ttr_ms, row.body, share_number(row.created_ms), activity)
        job.state, job.deadline_ms, job.token = row.state, row.deadline_ms, row.token
        placement.add(machine, job)
        counts = machine.counts
        if job.state is JobState.READY:
            turns.add_ungrouped(machine, job)
            counts.ready += 1
            if job.pri < URGENT_PRI:
                tube.urgent += 1
                counts.urgent += 1
        elif job.state is JobState.DELAYED:
            tube.delayed.add((job.due_ms, id))
            counts.delayed += 1
            if not job.is_waiting:
                machine.timers.add((job.due_ms, Kind.DELAY, id))
        elif job.state is JobState.RESERVED:
            tube.reserved += 1
            counts.reserved += 1
            machine.timers.add((job.deadline_ms, Kind.TTR, id))
        else:
            counts.buried += 1

    def _load_buried(self, tube: Tube, ids: list[int]) -> None:
        """Restore buried jobs in the order of `ids`, increasing their sort keys if necessary."""
        for id in ids:
            last = tube.buried.max()
            job = self._machine.jobs[id]
            job.burial_key = max(job.burial_key, last[0] + 1 if last is not None else 1)
            tube.buried.add((job.burial_key, id))

    def _load_side_table(self, piece: p.SideTablePiece) -> None:
        """Load the rows, and restore the timers and counts that are derived from them."""
        machine = self._machine
        attrgetter(piece.table)(machine).update(piece.rows)
        match piece:
            case p.AttemptsPiece():
                for id, attempt in piece.rows:
                    if attempt.limit_ms:
                        machine.timers.add((attempt.end_ms, Kind.TIME_LIMIT, id))
            case p.DeadExpiriesPiece():
                for id, due_ms in piece.rows:
                    machine.timers.add((due_ms, Kind.DEAD, id))
            case p.ParentIdsPiece():
                for id, _ in piece.rows:
                    if machine.jobs[id].state is JobState.BURIED:
                        parents_and_replacements.count_buried(machine, machine.jobs[id], 1)

    def _load_capacity(self, piece: p.CapacityPiece) -> None:
        machine = self._machine
        match piece:
            case p.SpacePiece():
                machine.space = piece.space
                machine.kept.evicted.update(zip(KINDS, piece.evicted, strict=False))
                machine.policies.finished.releasing.extend(piece.releasing)
                machine.result_records.unconverted = piece.unconverted
            case p.ResultSetsPiece():
                for tube, set_name, owner, is_dropped in piece.rows:
                    result_set = machine.result_sets.get_or_create(
                        (tube, set_name), self._share(owner)
                    )
                    if is_dropped:
                        machine.result_sets.drop(result_set)
            case p.ResultRecordsPiece() | p.KeptResultRecordsPiece():
                for record_row in piece.rows:
                    self._load_result_record(*record_row)
            case p.ErrorOwnersPiece():
                for id, owner in piece.rows:
                    machine.kept_errors.recount(id, self._share(owner))
            case p.OwnedEndingsPiece():
                for row in piece.rows:
                    machine.tracking.endings.load(*row)
            case p.ScheduleOwnersPiece():
                machine.schedules.owners.update(piece.rows)
            case p.PausedIntervalsPiece():
                machine.schedules.paused_next_ms.update(piece.rows)
            case p.TubeBasesPiece():
                for name, base in piece.rows:
                    machine.tubes[name].base = base

    def _load_result_record(
        self, id: int, key: bytes, owner: str | None, set_name: str = "", is_final: bool = True
    ) -> None:
        job = self._machine.jobs[id]
        keeping = Keeping(owner and self._share(owner), set_name, is_final)
        framework_results.convert(self._machine, job, job.due_ms, key, keeping)

    def _load_groups(self, piece: p.GroupPiece) -> None:
        machine = self._machine
        if isinstance(piece, p.MembersPiece):
            for id, name, position, holds in piece.rows:
                groups.restore(machine, machine.jobs[id], name, position, holds)
            return
        tube = machine.tubes[piece.tube]
        table = tube.groups or groups.add_groups(tube, 0)
        if isinstance(piece, p.OutdatedGroupsPiece):
            table.outdated += piece.names
            return
        table.turn, table.last_position = piece.turn, piece.last_position
        groups.set_timer(machine, tube, piece.timer_ms)
        for row in piece.rows:
            groups.add_group(machine, table, *row)

    def _load_turn(
        self, name: str, group: str, turn: int, pri: int, own: p.TubeTurns | None
    ) -> None:
        tube = self._machine.tubes[name]
        line = tube.groups.by_name[group] if group and tube.groups is not None else tube
        line.retry_turn, line.retry_pri = turn, pri
        if own is not None:
            tube.yield_until_ms, tube.yield_pri, tube.owes_turn = own[:3]
            tube.next_retry_pri, tube.turn, tube.gives_way_until_ms, tube.waits_for = own[3:]

    def _load_parent(self, piece: p.ParentPiece) -> None:
        machine, workflows = self._machine, self._machine.workflows
        parent = Parent(piece.is_open, array("q"), dict(piece.outcomes))
        parent = workflows.parents.setdefault(piece.id, parent)
        parent.cancelled_up_to, parent.period_ms = piece.cancelled_up_to, piece.period_ms
        parent.lacked, parent.forgotten = piece.lacked, piece.forgotten
        parent.result_loss = piece.result_loss
        parent.children.extend(piece.children)
        workflows.child_count += len(piece.children)
        parents_and_replacements.set_timer(machine, piece.id, piece.timer_ms)

    # -- sessions -----------------------------------------------------------------------------

    def _load_session_piece(self, piece: p.Piece) -> None:
        machine, clients = self._machine, self._machine.clients
        match piece:
            case p.SessionPiece(key=(node, number)):
                gateway = machine.gateways[node]
                session = ConnectionSession(piece.key, gateway.incarnation, machine.default)
                self._session = gateway.sessions[number] = session
                session.name = piece.name
                gateway.waiting += piece.waiting
                self._load_watching(session, piece)
            case p.ReservationsPiece():
                self._load_reservations(self._last_session, piece.reserved)
            case p.DeliveredPiece():
                self._last_session.delivered_token = piece.token
            case p.AbsentPiece():
                self._last_session.absent_since_ms = piece.since_ms
            case p.UnreachablePiece(node, since_ms, skipped):
                unreachable = machine.unreachable.setdefault(node, UnreachableGateway(since_ms))
                unreachable.skipped.update(dict.fromkeys(skipped))
            case p.ClosingPiece() | p.EndedPiece():
                session = self._add_closing_session(piece.key, 0)
                session.watched = {}
                session.releases = isinstance(piece, p.EndedPiece)
            case p.ClosedPiece():
                session = self._add_closing_session(piece.key, piece.incarnation)
                machine.closed[session.id] = session
                self._load_watching(session, piece)
            case p.ReleasesPiece():
                machine.closing[-1].releases = True
            case p.WorkerPiece():
                machine.closing[-1].name, machine.closing[-1].owner = piece.name, piece.owner
            case (
                p.WaitersPiece(tube, ids) | p.AllWaitersPiece(tube, ids) | p.WaitingPiece(tube, ids)
            ):
                for id in ids:
                    waiter = self._find_waiter(*id)
                    machine.tubes[tube].waiters[waiter] = None
                    if isinstance(waiter, TubeSet):
                        del waiter.changed[machine.tubes[tube]]
            case p.TubeSetPiece():
                self._load_tube_set(piece)
            case p.SetWaitersPiece():
                waiting = (clients.sessions[number].waits[id] for number, id in piece.ids)
                clients.tube_sets[piece.number].waiters.update(dict.fromkeys(waiting))
            case p.UnsettledSetsPiece(numbers):
                clients.unsettled_sets.update((each, clients.tube_sets[each]) for each in numbers)
            case p.LoginsPiece():
                for (node, number), login, owner in piece.rows:
                    if node == NO_NODE:
                        client = clients.sessions[number]
                        client.login, client.owner = login, owner
                    else:
                        machine.gateways[node].sessions[number].login = login
            case p.ClientsPiece():
                clients.last_number = piece.last_number
                self._detaching = piece.detaching
            case p.ClientPiece():
                self._load_client(piece)
            case p.WaitPiece():
                self._load_wait(self._client, piece)
            case p.UnfinishedPiece():
                wait = self._client.waits[piece.request_id]
                wait.concurrency = piece.concurrency
                wait.unfinished = dict.fromkeys(piece.tokens, True)
                if piece.recent_timeouts:
                    wait.session.recent_timeouts[piece.request_id] = piece.recent_timeouts
            case p.PrefetchedPiece():
                clients.prefetched.update(piece.tokens)
            case p.RepliesPiece():
                self._client.replies.update(
                    (id, jobs if reply is None else reply) for id, reply, jobs in piece.rows
                )
                self._client.late_replies.update(piece.late)

    @property
    def _last_session(self) -> AnySession:
        if self._session is None:
            raise KeyError("record has no preceding session record")
        return self._session

    @property
    def _client(self) -> ClientSession:
        if not isinstance(self._session, ClientSession):
            raise KeyError("record has no preceding client session record")
        return self._session

    def _find_waiter(self, node: int, number: int, suffix: int = 0) -> Waiter:
        """Look up a waiter. `suffix` is a request id, a tube set or a gateway's incarnation."""
        machine = self._machine
        if (node, number) == (NO_NODE, 0):
            return machine.clients.tube_sets[suffix]
        if node == NO_NODE:
            return machine.clients.sessions[number].waits[suffix]
        closed = machine.closed.get((node, number, suffix))
        return closed or machine.gateways[node].sessions[number]

    def _load_tube_set(self, piece: p.TubeSetPiece) -> None:
        machine, new = self._machine, TubeSet(piece.number, piece.takes_turns)
        tube_set = machine.clients.tube_sets.setdefault(piece.number, new)
        tube_sets.add_tubes(machine, tube_set, [machine.tubes[name] for name, _ in piece.rows])
        for name, rank in piece.rows:
            tube_set.set_rank(machine.tubes[name], rank)

    def _load_client(self, piece: p.ClientPiece) -> None:
        machine = self._machine
        self._session = session = ClientSession(piece.number, piece.token)
        session.epoch, session.attached_to = piece.epoch, piece.attached_to
        session.until_ms, session.last_id = piece.until_ms, piece.last_id
        session.name = piece.name
        session.is_silent, session.patience_ms = piece.is_silent, piece.patience_ms
        for name in piece.declared:
            session.add_declared(machine.tubes[name])
        machine.clients.add(session)
        if session.attached_to is not None:
            node, number = session.attached_to
            machine.gateways[node].attached[number] = session
        if session.until_ms:
            machine.timers.add((session.until_ms, Kind.DETACHED, session.number))

    def _load_wait(self, session: ClientSession, piece: p.WaitPiece) -> None:
        tubes = [self._machine.tubes[name] for name in piece.tubes]
        wait = Wait(session, piece.request_id, tubes, piece.credit, piece.is_subscription)
        wait.is_suspended, wait.until_ms = piece.is_suspended, piece.until_ms
        wait.pushed, wait.reports_start = piece.pushed, piece.reports_start
        wait.takes_turns = piece.takes_turns
        if piece.tube_set:
            wait.tube_set = self._machine.clients.tube_sets[piece.tube_set]
        wait.unconfirmed.extend(piece.unconfirmed)
        wait.unconfirmed_bytes = sum(size for _, _, size in piece.unconfirmed)
        waits.add_wait(self._machine, wait)
        if wait.until_ms:
            self._machine.timers.add((wait.until_ms, Kind.CLIENT_WAIT, wait.id))

    def _load_reservations(self, session: AnySession, reserved: list[tuple[int, int]]) -> None:
        jobs = self._machine.jobs
        for id, token in reserved:
            if session.is_closed:  # the job may since have been deleted or reserved again
                session.reserved.add((token, id))
            elif jobs[id].token == token:
                session.add_reservations([jobs[id]], jobs)
            else:
                raise KeyError(f"job {id} is not reserved with token {token}")

    def _add_closing_session(self, key: tuple[int, int], incarnation: int) -> ConnectionSession:
        self._session = session = ConnectionSession(key, incarnation, self._machine.default)
        session.is_closed = True
        self._machine.closing.append(session)
        return session

    def _load_watching(
        self, session: ConnectionSession, piece: p.SessionPiece | p.ClosedPiece
    ) -> None:
        machine = self._machine
        session.used = machine.tubes[piece.used]
        session.used.using += 1
        session.watched = {name: machine.tubes[name] for name in piece.watched}
        machine.watch(session.watched.values())
        session.waiting, session.wait_until_ms = piece.waiting, piece.wait_until_ms
        session.deadline_soon_ms = piece.deadline_soon_ms
        if piece.wait_until_ms:
            machine.timers.add((piece.wait_until_ms, Kind.WAIT, session.id))
        if piece.deadline_soon_ms:
            machine.timers.add((piece.deadline_soon_ms, Kind.SOON, session.id))
