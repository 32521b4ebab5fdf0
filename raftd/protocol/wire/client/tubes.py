"""Messages that read tubes and their policies, groups, figures and errors."""

from typing import Annotated, Literal

import msgspec

from raftd.protocol.schema.figures import Figures
from raftd.protocol.schema.levels import Since
from raftd.protocol.schema.policy import Policy, TaskDeclaration
from raftd.protocol.schema.search import TubePattern
from raftd.protocol.wire.client.base import BaseMessage, BaseRequest


class TubesRequest(BaseRequest, frozen=True, tag=24):
    """Request up to `limit` tubes after `after`, sorted by name. The reply is a `TubesFound`."""

    after: str = ""
    limit: int = 1_000


class TubeRequest(BaseRequest, frozen=True, tag=25):
    """Request the state of a tube.

    The reply is a `TubesFound`, which is empty if the tube does not exist.
    """

    tube: str


class TubeInfo(BaseMessage, frozen=True):
    """State of a tube. Times are in milliseconds.

    `bytes` is the total size of the job bodies. `policy_version` is 0 without a policy. `ready`
    excludes the `blocked` jobs, which their groups withhold. `dead` counts the dead jobs in all
    states, and `dead_buried` those that `buried` includes.
    """

    name: str
    ready: int
    reserved: int
    delayed: int
    buried: int
    urgent: int
    waiting: int
    watching: int
    total_jobs: int
    deletes: int
    pause_left_ms: int
    is_declared: bool
    bytes: int = 0
    policy_version: int = 0
    blocked: int = 0
    groups: int = 0
    dead: Annotated[int, Since(13)] = 0
    dead_buried: Annotated[int, Since(13)] = 0


class TubesFound(BaseMessage, frozen=True, tag=47):
    """A page of tubes. If `has_more`, the next page starts after the last tube."""

    tubes: list[TubeInfo]
    has_more: bool


class PoliciesRequest(BaseRequest, frozen=True, tag=27):
    """Request the policy of `tube`, or up to `limit` policies after `after`, sorted by tube.

    The reply is a `PoliciesFound`.
    """

    tube: str = ""
    after: str = ""
    limit: int = 1_000


class PoliciesFound(BaseMessage, frozen=True, tag=49):
    """A page of policies: (tube, version, policy), and their declarations: (tube, declaration).

    If `has_more`, the next page starts after the last tube.
    """

    policies: list[tuple[str, int, Policy]]
    has_more: bool
    declarations: Annotated[tuple[tuple[str, TaskDeclaration], ...], Since(13)] = ()


class GroupsRequest(BaseRequest, frozen=True, tag=39):
    """Request up to `limit` of a tube's largest groups. The reply is a `GroupsFound`."""

    since = 8

    tube: str
    limit: int = 20


BlockReason = Literal["", "reserved", "retry", "held"]


class GroupInfo(BaseMessage, frozen=True):
    """State of a group. `jobs` counts its jobs in all states, and `ready` excludes `blocked`.

    A group is stopped by its `reserved` jobs, by a job that waits for a `retry`, or by a dead or
    buried job for which it is `held`. `blocker` is the id of that job, or 0 if there are several.
    """

    since = 8

    name: str
    jobs: int
    ready: int
    blocked: int
    reserved: int
    blocked_by: BlockReason
    blocker: int


class GroupsFound(BaseMessage, frozen=True, tag=64):
    """The largest of a tube's `total` groups, in descending order of size."""

    since = 8

    groups: list[GroupInfo]
    total: int


class FiguresRequest(BaseRequest, frozen=True, tag=43):
    """Request the node's recent figures for up to 100 tubes. The reply is a `FiguresFound`."""

    since = 9

    tubes: list[str]


class FiguresFound(BaseMessage, frozen=True, tag=67):
    """The figures of the last four to five minutes, for the tubes that the client can read.

    `waited_ms` is the wait of the oldest ready or blocked job, for the tubes that have one.
    """

    since = 9

    tubes: dict[str, Figures]
    waited_ms: Annotated[dict[str, int], Since(10)] = msgspec.field(default_factory=dict)


class ErrorsRequest(BaseRequest, frozen=True, tag=44):
    """Request the kinds of errors that the node has seen in a tube, or in those of a pattern.

    The reply is `ErrorsFound`.
    """

    since = 9

    tube: TubePattern


class ErrorInfo(BaseMessage, frozen=True):
    """The failed attempts with one kind of error. `first_ms` and `last_ms` are Unix time.

    `recent` counts the last five minutes, and `tasks` counts by task name. `job`, `error` and
    `traceback` belong to the last failure. `deleted` counts the failures whose job a framework has
    deleted.
    """

    since = 9

    id: str
    title: str
    place: str
    count: int
    recent: int
    first_ms: int
    last_ms: int
    tasks: dict[str, int]
    job: int
    error: str
    traceback: str
    deleted: Annotated[int, Since(11)] = 0
    tube: Annotated[str, Since(13)] = ""


class ErrorsFound(BaseMessage, frozen=True, tag=68):
    """Kinds of errors, sorted by `recent`, and then by `last_ms`."""

    since = 9

    errors: list[ErrorInfo]
