"""The messages of a session: hellos, operations and pings."""

from typing import Annotated

from raftd.protocol.schema.levels import Since
from raftd.protocol.schema.operations import Operation
from raftd.protocol.wire.client.base import BaseMessage, BaseRequest

#: The feature level assumed if a hello omits it.
_UNSTATED_LEVEL = 6
_Override = Annotated[tuple[str, str] | None, Since(10, is_optional=True)]


class ClientHello(BaseMessage, frozen=True):
    """Hello from a client without a session or credentials.

    If `cluster` is empty, the client accepts any cluster name.
    """

    cluster: str = ""


class SessionHello(BaseMessage, frozen=True):
    """Hello from a client with a session or credentials.

    `session_token` consists of 16 random bytes. The session is resumed, or created if it does
    not exist. If the token is empty, the connection has no session. `name` describes
    the client, and `level` is the newest feature level that it supports.

    The credentials are a `user_token`, or `user` and `password` (only with TLS). If they are empty,
    the client certificate identifies the user. `user` alone must match the certificate.

    `silence_ms` is how long the client may neither send nor read before the node disconnects it.
    0 selects the node's default.
    """

    cluster: str
    session_token: bytes
    name: str = ""
    user_token: str = ""
    user: str = ""
    password: str = ""
    level: int = _UNSTATED_LEVEL
    silence_ms: int = 0


class AttachedHello(BaseMessage, frozen=True):
    """Reply to a `SessionHello` after the connection was attached to the session.

    `session` is the session number, which changes if the session ended and was recreated. `epoch`
    counts the session's connections. Requests up to `last_id` have been applied. The node closes a
    connection that sends no data for `silence_ms`. `level` is the newest feature level that the
    node supports, and `cluster_level` is the level in use, or 0 from a node below level 12. Sizes
    are in bytes, times in milliseconds. `override` is as in `NodeHello`.
    """

    cluster: str
    node: int
    max_job_size: int
    session: int
    epoch: int
    last_id: int
    session_timeout_ms: int
    silence_ms: int
    level: int = _UNSTATED_LEVEL
    override: _Override = None
    cluster_level: Annotated[int, Since(12)] = 0


class NodeHello(BaseMessage, frozen=True):
    """Reply to a hello without a session.

    If the credentials in the hello and the client certificate belong to different users, `override`
    has their names, in this order.
    """

    cluster: str
    node: int
    max_job_size: int
    override: _Override = None


class OperationRequest(BaseRequest, frozen=True, tag=20, gc=False):
    """An operation in the session. Request ids increase within a session.

    The client has received the replies to all requests before `answered`, except the requests in
    `waiting`. Unknown fields come from newer clients and are ignored.

    `run_at_ms` is the Unix time from which the client has computed the delays of a put. It only
    takes their place in the fingerprint.
    """

    answered: int
    waiting: list[int]
    what: Operation
    run_at_ms: Annotated[int | None, Since(11, is_optional=True)] = None


class PingRequest(BaseRequest, frozen=True, tag=21):
    """Keep the session active. Clients with a session must send data every few seconds."""
