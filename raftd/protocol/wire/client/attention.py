"""Messages that report what needs attention (docs/reference/alerts.md)."""

from typing import Annotated

from raftd.protocol.schema.levels import Since
from raftd.protocol.wire.client.base import BaseMessage, BaseRequest


class AttentionRequest(BaseRequest, frozen=True, tag=45):
    """Request what needs attention, in the node's own view. The reply is an `AttentionFound`."""

    since = 10


class SymptomInfo(BaseMessage, frozen=True):
    """A sign of trouble. `level` is `critical`, `warning` or `notice`; versions can add kinds.

    `jobs` is the number of affected jobs, and `job` the id of the job that causes it. `advice` is a
    sentence with a command, or empty.
    """

    since = 10

    kind: str
    level: str
    text: str
    detail: str
    jobs: int
    job: int | None
    advice: Annotated[str, Since(11)] = ""


class ConcernInfo(BaseMessage, frozen=True):
    """A `tube`, `schedule`, `node` or `cluster` with its symptoms, worst first."""

    since = 10

    subject: str
    name: str
    symptoms: list[SymptomInfo]


class AttentionFound(BaseMessage, frozen=True, tag=69):
    """The worst concerns that the client may see. Without a leader, they may be outdated."""

    since = 10

    concerns: list[ConcernInfo]
    has_more: bool
    has_leader: bool
