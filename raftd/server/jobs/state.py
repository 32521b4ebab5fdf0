"""The replicated state of the queue, without its transitions.

Everything that can affect a reply must be reachable from `Queue`, and be saved in its snapshots or
derived from them. Otherwise, a node that has restarted would diverge from its peers.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Sequence
from typing import Literal

from raftd.common.limits import MAX_JOB_BYTES, SESSION_TIMEOUT_MS
from raftd.common.slots import Slotted
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.commands import LowMemory, Settings
from raftd.protocol.schema.operations import AttemptReport
from raftd.protocol.schema.policy import TaskDeclaration
from raftd.server.jobs.auth.users import Access
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.capacity.allowances import Space, Usage
from raftd.server.jobs.capacity.kept_data import Kept
from raftd.server.jobs.containers.body_locations import Bodies
from raftd.server.jobs.containers.id_table import IdTable
from raftd.server.jobs.containers.idempotency_keys import IdempotencyKeys
from raftd.server.jobs.containers.job_records import JobRecords
from raftd.server.jobs.containers.kept_errors import ErrorTable, KeptErrors
from raftd.server.jobs.containers.lasting_keys import LastingKeys
from raftd.server.jobs.containers.result_record_table import ResultRecords
from raftd.server.jobs.containers.result_sets import ResultSet, ResultSets
from raftd.server.jobs.containers.schedule_table import Schedules
from raftd.server.jobs.containers.side_tables import SideTable, SideTables
from raftd.server.jobs.containers.sorted_pages import SortedPages
from raftd.server.jobs.containers.timers import Kind, Timers
from raftd.server.jobs.levels.rules import select_rules
from raftd.server.jobs.model.job import NO_ACTIVITY, Activity, Job, SessionKey
from raftd.server.jobs.model.job_events import BulkSessions, JobEventKind, JobListener
from raftd.server.jobs.model.policy_record import NO_POLICY_RECORD, PolicyRecord
from raftd.server.jobs.model.session import (
    NO_NODE,
    AnySession,
    ClientSession,
    ConnectionSession,
    GatewayState,
    TubeSet,
    UnreachableGateway,
)
from raftd.server.jobs.model.tube import Counts, Tube
from raftd.server.jobs.policies.retained_results import FinishedJobs
from raftd.server.jobs.tracking.job_details import Tracking
from raftd.server.jobs.work_budget import COSTS, COSTS_BEFORE_LEVEL_2, Costs
from raftd.server.jobs.workflows.tables import Workflows

DEFAULT_TUBE = "default"

AddressedReply = tuple[int, int, r.Reply]  # node, session, reply


def ignore_job_event(
    kind: JobEventKind, jobs: Sequence[Job], session: SessionKey | None, bulk: BulkSessions = ()
) -> None:
    pass


#: Why a schedule has put no job: the leader was too late, the previous job was unfinished, or the
#: put was rejected.
SkipCause = Literal["missed", "overlap", "full", "memory", "quota", "size"]


class MeasurementListener:
    """The receiver of measurements that job events do not contain. This class ignores them."""

    def job_moved(self, source: Tube, target: Tube) -> None:
        pass

    def jobs_completed(self, jobs: Sequence[Job], reports: dict[int, AttemptReport] | None) -> None:
        """The jobs are a run, and are still reserved. A report replaces the success of its job."""

    def step_stored(self, id: int, name: str) -> None:
        pass

    def attempt_reported(self, tube: str, id: int, report: AttemptReport) -> None:
        pass

    def set_dropped(self, dropped: ResultSet, resource: str) -> None:
        pass

    def jobs_erased(self, selects: Callable[[int, str, bytes], bool]) -> None:
        """`selects` receives the id, the tube and the lineage of a job."""

    def session_ended(self, session: ClientSession) -> None:
        pass

    def occurrence_skipped(self, schedule: str, cause: SkipCause) -> None:
        pass


class Clients:
    """Replicated state of all client sessions."""

    def __init__(self, tables: SideTables) -> None:
        self.sessions: dict[int, ClientSession] = {}  # by number, in order of creation
        self.by_token: dict[bytes, ClientSession] = {}
        #: Disconnected sessions that are still in the tubes' wait queues, in order.
        self.detaching: dict[int, ClientSession] = {}
        self.last_number = 0
        self.errors = ErrorTable(tables)
        #: Tokens of reserved jobs that the client had not started when the subscription ended.
        self.prefetched: set[int] = set()
        self.tube_sets: dict[int, TubeSet] = {}  # by number, in ascending order
        self.set_tubes = 0  # total number of tubes in these sets
        #: The sets that a later entry must remove or serve, in order.
        self.unsettled_sets: OrderedDict[int, TubeSet] = OrderedDict()

    def add(self, session: ClientSession) -> None:
        self.sessions[session.number] = session
        self.by_token[session.token] = session


class Policies:
    """Replicated state of all policies."""

    def __init__(self, tables: SideTables, kept: Kept, result_sets: ResultSets) -> None:
        #: Tubes with a policy, in the order in which they first received one.
        self.tubes: dict[str, Tube] = {}
        #: The declarations of tasks, for some of these tubes.
        self.declarations: dict[str, TaskDeclaration] = {}
        self.last_version = 0
        #: Records by job id. Most jobs have none.
        self.policy_records: SideTable[PolicyRecord] = SideTable(
            tables, sizes.POLICY_RECORD, has_own_removal=True
        )
        #: Per-job time to live in milliseconds, by job id.
        self.ttls: SideTable[int] = SideTable(tables, sizes.TTL, is_from_put=True, weight=0)
        #: The end of a per-job time to live that did not start when its job was created.
        self.own_expiries: SideTable[int] = SideTable(
            tables, sizes.OWN_EXPIRY, is_paged=True, weight=0
        )
        #: Jobs with a unique key, by tube and key.
        self.unique: dict[tuple[str, str], Job] = {}
        self.unique_key_bytes = 0  # total size of the keys in `policy_records`
        self.lasting = LastingKeys()
        self.finished = FinishedJobs(kept, result_sets)
        self.history = JobRecords(kept)
        self.histories = 0  # the number of policies with a history
        #: The time at which a dead job is removed, by job id.
        self.dead_expiries: SideTable[int] = SideTable(
            tables, sizes.DEAD_EXPIRY, is_paged=True, has_own_removal=True, weight=0
        )
        #: Job totals since the cluster was created.
        self.died = self.expired = self.dropped = 0
        #: Current number of dead jobs across all tubes, and of those that are buried.
        self.dead = self.dead_buried = 0


class TubeClaims(dict[str, str]):
    """Tubes that are kept even while they are empty, and the users toward whose quota they count.

    A user is an `Access.identity`, or "" if the tube counts for no quota. Change the table only
    with `add` and `discard`, which keep `counts` equal to the number of each user's tubes.
    """

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts

    def add(self, name: str, owner: str) -> None:
        """Add a tube, or change its user."""
        if previous := self.get(name):
            self._counts[previous] -= 1
        if owner:
            self._counts[owner] += 1
        self[name] = owner

    def discard(self, name: str) -> None:
        if previous := self.pop(name, ""):
            self._counts[previous] -= 1


class Queue(metaclass=Slotted):
    """The replicated state of the queue.

    `applied_index` and `now_ms` are part of the state and are updated atomically with it (R18 in
    docs/reference/rules.md).
    """

    def __init__(self, costs: Costs = COSTS) -> None:
        """`costs` must be the same on all nodes."""
        # The position in the log, and the settings of the cluster.
        self.applied_index = 0
        self.now_ms = 0
        self._level = 0
        self.rules = select_rules(0)
        self.settings = Settings(MAX_JOB_BYTES, SESSION_TIMEOUT_MS)
        self.settings_index = 0  # index of the entry that set `settings`, or 0
        #: Each node's data directory id. A node that presents a different id has lost acknowledged
        #: data.
        self.directories: dict[int, bytes] = {}
        self.access = Access()

        # Jobs.
        self.jobs: IdTable[Job] = IdTable()
        self.side_tables = tables = SideTables()
        self.timers = Timers()
        self.counts = Counts()
        self.last_id = self.last_token = 0
        self.total_jobs = self.job_timeouts = 0
        self.activities = 0  # number of jobs that have an `Activity` of their own
        self.ready_retries = 0

        # Tubes.
        self.tubes: dict[str, Tube] = {}
        #: The keys of `tubes`, for listings.
        self.tube_names: SortedPages[str] = SortedPages()
        self.default = self.tube(DEFAULT_TUBE)
        #: The declared tubes, in order of declaration.
        self.declarations = TubeClaims(self.access.tube_counts)
        #: The tubes that are not removed before their pause ends. A declared tube has no user here.
        self.kept_by_pause = TubeClaims(self.access.tube_counts)
        #: Tubes with ready jobs and waiting sessions that were not dispatched because of the step
        #: limit. Other sessions cannot reserve these jobs.
        self.undispatched: OrderedDict[str, Tube] = OrderedDict()

        # Sessions.
        self.gateways: dict[int, GatewayState] = {}
        self.unreachable: dict[int, UnreachableGateway] = {}  # by node
        self.clients = Clients(tables)
        #: Number of watched tubes, summed over all watch lists.
        self.watches = 0
        #: Closed sessions that still watch tubes or have reservations.
        self.closing: deque[AnySession] = deque()
        #: Closed sessions that still watch tubes, by id: node, session, and gateway incarnation.
        #: These session numbers cannot be reused yet.
        self.closed: dict[tuple[int, int, int], ConnectionSession] = {}

        # Features, and the data that they keep after a job has ended or failed.
        self.kept = Kept()
        self.keys = IdempotencyKeys(self.kept)
        self.result_sets = ResultSets(self.kept)
        self.result_records = ResultRecords(self.kept, self.result_sets)
        self.policies = Policies(tables, self.kept, self.result_sets)
        self.tracking = Tracking(tables)
        self.kept_errors = KeptErrors(tables, self.kept, self.clients.errors, self.tracking.details)
        self.workflows = Workflows(tables)
        self.schedules = Schedules()

        # Limits. `capacity/upkeep.py` derives the last two after each entry.
        self.space = Space()
        self.is_disk_space_low = False
        self.low_memory = LowMemory(False)
        self.usage = Usage()
        self.upkeep_due_ms: int | None = None

        # The rest is local to this node, and not part of a snapshot.
        self.bodies = Bodies()
        self.on_job_event: JobListener = ignore_job_event
        self.observer = MeasurementListener()
        #: Total work units used, for the budgets of entries and loop iterations.
        self.work_units = 0
        self.work_limit = 0  # value of `work_units` at which the current part of the entry stops
        self._costs_since_level_2 = costs
        self.costs = COSTS_BEFORE_LEVEL_2
        #: Replies to the current entry, in order.
        self.replies: list[AddressedReply] = []
        #: The node that applies the entries, if any. `replies` then omits the jobs that other nodes
        #: push to their subscriptions, and `pushing_nodes` lists these nodes instead.
        self.local_node = NO_NODE
        self.pushing_nodes: list[int] = []

    def __del__(self) -> None:
        """Break the cycles between tubes and jobs (`listeners/runtime/garbage_collector.py`)."""
        for tube in self.tubes.values():
            del tube.ungrouped

    @property
    def level(self) -> int:
        """The cluster's feature level. It is 0 until the first leader has raised it."""
        return self._level

    @level.setter
    def level(self, level: int) -> None:
        self._level, self.rules = level, select_rules(level)

    @property
    def items(self) -> int:
        """Approximate state size in job equivalents. A tube or session counts as twelve jobs."""
        records = (
            self.side_tables.items
            + len(self.keys.used)
            + len(self.policies.finished.jobs)
            + self.policies.history.by_id.count
            + self.policies.lasting.by_id.count
            + 4 * self.workflows.group_count
        )
        tables = len(self.tubes) + self.watches + len(self.clients.sessions)
        return len(self.jobs) + records + 12 * tables

    @property
    def is_memory_low(self) -> bool:
        """Whether the state has reached a member's memory limit."""
        return self.low_memory.is_low

    @property
    def is_converting(self) -> bool:
        """Whether the state still has items in the form of an earlier feature level."""
        return self.space.swept_id is not None or bool(self.result_records.unconverted)

    def find_tube_rejection(self, count: int) -> r.OutOfMemory | None:
        """Return the rejection if `count` more tubes cannot be declared, watched or configured."""
        space = self.space
        if count and self.is_memory_low and len(self.tubes) + count > self.low_memory.max_tubes:
            return self.reject_for_lack_of("memory")
        if count and self.is_disk_space_low and space.disk_limit_bytes:
            max_bytes = space.max_disk_bytes + space.disk_minimum_bytes
            if self.usage.disk_bytes + count * sizes.TUBE > max_bytes:
                return self.reject_for_lack_of("disk")
        return None

    def reject_for_lack_of(self, resource: r.Resource) -> r.OutOfMemory:
        """Return the reply to a request that needs more of `resource` than is available."""
        return r.OutOfMemory(resource if self.rules.states_causes else None)

    def select_costs(self) -> None:
        """Select the costs for the next entry. An entry that raises the level keeps its costs."""
        self.costs = (
            self._costs_since_level_2 if self.rules.limits_all_work else COSTS_BEFORE_LEVEL_2
        )

    def charge_to_batch(self, units: int) -> None:
        """Count work units that the gateway has budgeted, and raise the entry's limit to match."""
        self.work_units += units
        self.work_limit += units

    def send_reply(self, session: ClientSession, reply: r.Reply) -> None:
        """Send a reply to the connection that is attached to the session, if any."""
        if session.attached_to is not None:
            node, number = session.attached_to
            self.replies.append((node, number, reply))

    # -- sessions and jobs --------------------------------------------------------------------

    def session(self, node: int, session: int) -> ConnectionSession | None:
        """Return the session of a connection to `node`, or None."""
        gateway = self.gateways.get(node)
        return gateway.sessions.get(session) if gateway is not None else None

    def holder(self, job: Job) -> AnySession | None:
        """Return the session that holds the reserved `job`, or None if it has ended."""
        key = job.activity.holder
        session = self.find_session(key)
        # A restarted node reuses the numbers of its sessions.
        return session if session is None or key[0] == NO_NODE or session.holds(job) else None

    def find_session(self, key: SessionKey) -> AnySession | None:
        """Return the open session of a connection or a client, or None."""
        node, number = key
        if (gateway := self.gateways.get(node)) is not None:
            return gateway.sessions.get(number)
        return self.clients.sessions.get(number) if node == NO_NODE else None

    def edit_activity(self, job: Job) -> Activity:
        """Return the job's activity, which the caller may modify."""
        if job.activity is NO_ACTIVITY:
            job.activity = Activity()
            self.activities += 1
        return job.activity

    def policy_record(self, job: Job) -> PolicyRecord:
        """Return the job's policy record. The caller must not modify it."""
        return self.policies.policy_records.get(job.id) or NO_POLICY_RECORD

    def edit_policy_record(self, job: Job) -> PolicyRecord:
        """Return the job's policy record for a change. Create it if the job has none."""
        record = self.policies.policy_records.get(job.id)
        if record is None:
            record = self.policies.policy_records[job.id] = PolicyRecord()
        return record

    def attempts(self, job: Job) -> int:
        """Return the number of failed attempts since the last reset."""
        record = self.policies.policy_records.get(job.id)
        return job.failures if record is None else job.failures - record.ignored_attempts

    def has_begun_steps(self, job: Job) -> bool:
        """Return whether a job that is not dead has stored a step or begun a wait."""
        return self.workflows.journals.has_begun(job.id) and not self.policy_record(job).dead_reason

    def needs_cleanup(self, job: Job) -> bool:
        """Return whether a job runs only to clean up. The task of a dead letter runs as usual."""
        return job.id in self.workflows.cleanups and not self.policy_record(job).dead_reason

    def is_last_attempt(self, job: Job) -> bool:
        """Return whether a reserved job is dead if its attempt fails."""
        policy = job.tube.policy
        return policy is not None and 0 < policy.max_attempts <= self.attempts(job) + 1

    # -- tubes --------------------------------------------------------------------------------

    def tube(self, name: str) -> Tube:
        """Return the named tube, creating it if necessary."""
        tube = self.tubes.get(name)
        if tube is None:
            tube = self.tubes[name] = Tube(name)
            self.tube_names.add(name)
        return tube

    def watch(self, tubes: Collection[Tube]) -> None:
        """Count one more watcher of each tube."""
        self.watches += len(tubes)
        for tube in tubes:
            tube.watching += 1

    def drop_if_unused(self, tube: Tube) -> None:
        if tube.is_referenced or tube is self.default or tube.name not in self.tubes:
            return
        if tube.name in self.kept_by_pause:
            return
        assert not tube.reserved, "an empty tube has no reservations (I24)"
        del self.tubes[tube.name]
        self.tube_names.remove(tube.name)
        self.undispatched.pop(tube.name, None)
        if tube.pause_until_ms:
            self.work_units += self.costs.paused_tube
            self.timers.remove((tube.pause_until_ms, Kind.PAUSE, tube.name))

    def is_limited(self, tube: Tube) -> bool:
        """Return whether reservations from the tube are currently blocked.

        This is the case if the tube is paused or limited by its policy, or if its jobs are set
        aside for sessions that are already waiting.
        """
        return (
            tube.pause_until_ms != 0
            or tube.name in self.undispatched
            or (tube.policy is not None and tube.is_limited)
        )
