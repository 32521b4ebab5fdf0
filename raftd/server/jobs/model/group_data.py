"""The data of a tube's groups. `workflows/groups.py` updates it.

A group keeps its jobs both by priority and in order of arrival. One index would be smaller, but
switching `ordered` on would then have to visit every job instead of every group.
"""

from heapq import nlargest
from itertools import chain, islice

from msgspec import Struct

from raftd.protocol.schema.policy import NO_POLICY, Policy
from raftd.server.jobs.containers.sorted_pages import SortedPages

#: Minimum size of the groups that are listed separately, so that the largest are found quickly.
LARGE_GROUP_JOBS = 16
#: Maximum number of groups that are compared to find the largest.
MAX_COMPARED_GROUPS = 20_000

#: The key of a ready job in its line. It ends with the id.
Place = tuple[int, int] | tuple[float, int, int, int]
#: A job that its line offers next, as (priority, turn, id).
Head = tuple[int, int, int]


class GroupRules(Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The fields of a policy that apply to groups."""

    since = 8

    concurrency: int = 0
    is_ordered: bool = False
    holds_on_dead: bool = False

    @classmethod
    def from_policy(cls, policy: Policy | None) -> GroupRules:
        policy = policy or NO_POLICY
        return cls(policy.group_concurrency, policy.is_ordered, policy.holds_on_dead)


class Group(Struct, gc=False):
    """The jobs of a tube that have the same group name. It exists while it has jobs or is held.

    Groups are served in ascending order of `turn`, the last reservation token at the time when the
    group was created or last served. A retry instead sets `retry_turn` to its token and `retry_pri`
    to its priority, so that it cannot use up the turns of the group's other jobs. `held_by` is the
    id of the dead or buried job that stops the group, or 0.

    `ready` has the places of the ready jobs. `line` has the jobs that have become due and have not
    stopped, as (position, id). Both are kept under all rules, so that a change of the policy takes
    constant time for each group. `head` and `retry_heads` are the group's items in `TubeGroups`,
    and `blocked` is the number of ready jobs that its rules withhold.
    """

    name: str
    rules: GroupRules
    turn: int
    held_by: int
    ready: SortedPages[Place]
    line: SortedPages[tuple[int, int]]
    jobs: int = 0
    reserved: int = 0
    blocked: int = 0
    head: Head | None = None
    retry_heads: tuple[Head, ...] = ()
    retry_turn: int = 0
    retry_pri: int = 0


class Member(Struct, gc=False):
    """A job's place in its group. `position` is 0 while the job is not in the group's line.

    `holds` is the tube in which the job stops its group, or "". It differs from the job's tube if
    the job is a dead letter.
    """

    group: Group
    position: int = 0
    holds: str = ""


class TubeGroups:
    """The groups of a tube. `turn` is the turn of the jobs without a group."""

    def __init__(self, rules: GroupRules, turn: int) -> None:
        self.rules = rules
        self.turn = turn
        self.by_name: dict[str, Group] = {}  # in order of creation
        self.large: dict[str, Group] = {}
        #: The ready jobs of all groups, as (priority, id).
        self.ready: SortedPages[tuple[int, int]] = SortedPages()
        #: The first job of each group that is not blocked, and separately its first retries.
        self.heads: SortedPages[Head] = SortedPages()
        self.retry_heads: SortedPages[Head] = SortedPages()
        self.blocked = 0
        self.last_position = 0
        #: The groups that may still have earlier rules, and the time of the timer that updates one.
        self.outdated: list[str] = []
        self.timer_ms: int | None = None

    def find_largest(self, count: int) -> list[Group]:
        """Return the `count` largest of the first `MAX_COMPARED_GROUPS` groups, large ones
        first."""
        small = (group for group in self.by_name.values() if group.jobs < LARGE_GROUP_JOBS)
        groups = chain(self.large.values(), small if len(self.large) < count else ())
        return nlargest(count, islice(groups, MAX_COMPARED_GROUPS), key=lambda group: group.jobs)
