"""The tables that record each job's group, parent and children, and its waiting replacement."""

from array import array

from msgspec import Struct

from raftd.protocol.schema.replies import Children
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.containers.side_tables import SideTable, SideTables
from raftd.server.jobs.model.group_data import Member
from raftd.server.jobs.tracking.departures import ResultLoss
from raftd.server.jobs.workflows.journals import Journals, Races


class Parent(Struct, gc=False):
    """The record of a parent job's children.

    `children` has their ids in order of creation. If the parent is cancelled, the record stays
    until all children are too, and `cancelled_up_to` is the index of the next to cancel.
    `forgotten` counts further children whose ids were removed to save memory. `outcomes` counts the
    children that have ended, by outcome, and `buried` those that are buried.

    The parent `is_open` until its client has finished adding children. `period_ms` is the time
    allowed for that, or 0 until the period is first restarted. `timer_ms` is the log time at which
    the parent is next due to be removed, made ready or have a child cancelled, or None. `lacked` is
    "memory" or "disk" if the children's results were evicted for lack of it. `result_loss` is the
    first cause for which the result of a single child is missing.
    """

    is_open: bool
    children: array[int]
    outcomes: dict[str, int]
    timer_ms: int | None = None
    cancelled_up_to: int = 0
    buried: int = 0
    period_ms: int = 0
    lacked: str = ""
    forgotten: int = 0
    result_loss: ResultLoss | None = None

    @property
    def total(self) -> int:
        return len(self.children) + self.forgotten

    @property
    def pending(self) -> int:
        """Number of children that have not ended."""
        return self.total - sum(self.outcomes.values())

    def find_period_ms(self, created_ms: int) -> int:
        """Return the total time that the client is given to add children and close this parent.

        It is not the time that remains. It is `period_ms` if that is set, and otherwise the time
        from `created_ms`, when the parent was put, until its timer. Call this only while the parent
        is open.
        """
        assert self.timer_ms is not None
        return self.period_ms or self.timer_ms - created_ms

    def describe(self) -> Children:
        return Children(self.is_open, self.total, self.pending, self.buried, **self.outcomes)


class Workflows:
    """The replicated tables for job groups, parent jobs, replacements of unique jobs, and journals.

    The groups themselves are in `Tube.groups`.
    """

    def __init__(self, tables: SideTables) -> None:
        self.members: SideTable[Member] = SideTable(
            tables, sizes.MEMBER, is_from_put=True, is_paged=True, has_own_removal=True
        )
        self.group_count = 0
        self.group_name_bytes = 0
        #: Names of the tubes in which a job has become available in this entry.
        self.unblocked: set[str] = set()
        self.parents: SideTable[Parent] = SideTable(
            tables, sizes.PARENT, is_from_put=True, is_paged=True, has_own_removal=True, weight=4
        )
        self.child_count = 0  # total length of `Parent.children`
        #: The parent of each child that has not ended.
        self.parent_ids: SideTable[int] = SideTable(
            tables,
            sizes.PENDING_CHILD,
            is_from_put=True,
            is_paged=True,
            has_own_removal=True,
            weight=0,
        )
        #: The parent of each child that has died, until the child is removed.
        self.former_parent_ids: SideTable[int] = SideTable(
            tables, sizes.PENDING_CHILD, is_paged=True, weight=0
        )
        #: The depth of each job that a running job has put at a limit (`capacity/depths.py`).
        self.depths: SideTable[int] = SideTable(
            tables, sizes.DEPTH, is_from_put=True, is_paged=True, weight=0
        )
        #: For a job that was replaced while it was reserved, the job that waits for its end.
        #: A dead job keeps its entry until it returns or is removed.
        self.replacements: dict[int, int] = {}
        self.journals = Journals(tables, is_paged=True, weight=4)
        self.races = Races(tables, is_paged=True)
        #: The cancelled jobs that must clean up, and whether their children are being cancelled.
        self.cleanups: SideTable[bool] = SideTable(tables, sizes.CLEANUP, is_paged=True, weight=0)
        #: The children whose failure their parent has handled (`handled_failures.py`).
        self.handled: SideTable[bool] = SideTable(tables, sizes.HANDLED, is_paged=True, weight=0)
        #: The number of each favored job's place, and when it last ran (`capacity/headroom.py`).
        self.favored: SideTable[tuple[int, int]] = SideTable(tables, sizes.FAVORED, weight=0)

    def find_spawner(self, id: int) -> int | None:
        """Return the id of a job's parent, if that has a journal."""
        parent = self.parent_ids.get(id)
        return parent if parent and parent in self.journals else None

    def return_place(self, id: int, now_ms: int) -> None:
        """Pass the place of a favored job that has ended to its parent."""
        if (place := self.favored.discard(id)) and (parent := self.find_spawner(id)):
            self.favored[parent] = min(place, self.favored.get(parent) or place)[0], now_ms

    def list_awaited(self, id: int) -> tuple[str, ...]:
        """Return all names of a job's last wait, even if it is no longer suspended."""
        journal, race = self.journals.get(id), self.races.get(id)
        return (journal.awaits, *(race.others if race else ())) if journal is not None else ()

    def find_group_name(self, id: int) -> str:
        member = self.members.get(id)
        return member.group.name if member is not None else ""

    def result_lost(self, id: int, loss: ResultLoss) -> None:
        """Record that a child's result is missing, if the job `id` is a parent."""
        if (parent := self.parents.get(id)) is not None:
            parent.result_loss = parent.result_loss or loss

    def describe_children(self, id: int) -> Children | None:
        parent = self.parents.get(id)
        return parent.describe() if parent is not None else None
