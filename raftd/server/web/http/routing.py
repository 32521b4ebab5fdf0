"""Routing for `/v1`: from a request to the call of its handler.

The signature of a handler is the only description of its endpoint. The same annotations validate
requests, generate the specification (`openapi.py`), and are checked by mypy.
"""

import json
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from enum import Enum, auto
from functools import cache, lru_cache
from types import NoneType
from typing import Any, get_origin, get_type_hints
from urllib.parse import parse_qsl

import msgspec

from raftd.common.errors import UNDECODABLE
from raftd.protocol.schema.users import Right
from raftd.protocol.wire.tube_names import TUBE_NAME
from raftd.server.config import Dashboard
from raftd.server.jobs.auth.permissions import Need
from raftd.server.listeners.auth.read_permissions import Permissions
from raftd.server.listeners.auth.refusals import OBSERVE_ALL, OPERATE, explain
from raftd.server.node.node import Node
from raftd.server.web.auth.cookies import CSRF_HEADER
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.site import JSON, HttpRequest
from raftd.server.web.v1.types import PARTS, TubePattern

#: Bodies up to this size in bytes may contain integers written as floats, such as 3.0. Accepting
#: them requires a slower decoder.
WHOLE_NUMBER_BYTES = 16 << 10
#: A number without a declared type, as in the JSON body of a job, keeps its text. A float would
#: round it.
_decode_untyped = msgspec.json.Decoder(float_hook=msgspec.Raw).decode

RAW = "application/octet-stream"
_MAX_PARAMETERS = 100
#: Browsers and most HTTP clients remove the path segments `.` and `..`, even if they are
#: percent-encoded. These forms are unambiguous, because no name can contain `~`.
_ESCAPED_NAMES = {"~.": ".", "~..": ".."}
_PATTERN = re.compile(r"`str` matching regex '.*'")
_BODY_IS_NOT_TEXT = re.compile(r"Expected `str`, got `\w+` - at `\$(\[\d+\])?\.body`")
#: OpenAPI links, by the name of the endpoint that they lead to.
Links = Mapping[str, Mapping[str, object]]


class NoParameters(msgspec.Struct, forbid_unknown_fields=True):
    """No parameters."""


class RequiredPermission(Enum):
    """The permission that an endpoint requires in a cluster with users."""

    NONE = auto()  # no login
    #: A login. Commands are checked when they are applied, and replies omit unreadable tubes.
    USER = auto()
    READ = auto()  # the right to read the tube in the path
    OBSERVE = auto()  # the right to observe the tube in the path
    OVERVIEW = auto()  # the right to observe all tubes, or to operate the cluster
    OPERATE = auto()


_TUBE_RIGHTS = {RequiredPermission.READ: Right.READ, RequiredPermission.OBSERVE: Right.OBSERVE}


class Route(msgspec.Struct, frozen=True, kw_only=True):
    """An API endpoint.

    `path` contains parameters in the format `{name}`. `body` is the type of the JSON body, or None.
    `raw` is the type of the request headers; if it is set, the body may also be binary.
    `reply_type` is the type of the reply, or None. `problems` are the problem types of this
    endpoint, in addition to the common ones (`openapi.py`).
    """

    method: str
    path: str
    reply_type: object
    needs: RequiredPermission
    status: int = 200
    also: tuple[int, ...] = ()  # additional success status codes
    query: type[msgspec.Struct] = NoParameters
    query_argument: str = ""  # the name of the handler's parameter for `query`
    body: Any = None
    decoder: msgspec.json.Decoder[object]  # for `body`
    body_is_optional: bool = False
    repairs_text: bool = False  # whether invalid Unicode in the body is replaced, not rejected
    raw: type[msgspec.Struct] | None = None
    key: object = None  # the type of the Idempotency-Key header, if supported
    problems: tuple[str, ...] = ()
    changes_only_session: bool = False  # whether the request only changes the browser session
    kind: str = JSON  # the media type of the reply
    events: dict[str, type] = {}  # payload types of server-sent events, by name
    links: Links = {}
    accepts_pattern: bool = False  # whether the tube in the path can contain a `*`
    summary: str
    name: str
    handler: Callable[..., Any]


class RouteTree:
    """Routes indexed by path segment. A literal segment takes precedence over a parameter."""

    def __init__(self, routes: Iterable[Route] = (), parameter: str = "") -> None:
        self._parameter = parameter
        self._by_method: dict[str, Route] = {}
        #: Subtrees by segment. The key None matches any segment.
        self._children: dict[str | None, RouteTree] = {}
        for route in routes:
            tree = self
            for part in route.path.split("/")[1:]:
                name = part.strip("{}") if part.startswith("{") else ""
                tree = tree._children.setdefault(None if name else part, RouteTree(parameter=name))
            tree._by_method[route.method] = route

    def find(self, parts: list[str]) -> tuple[dict[str, Route], dict[str, str]]:
        """Return a path's routes by method, and its parameters by name."""
        tree, parameters = self, {}
        for part in parts:
            if part in tree._children:
                tree = tree._children[part]
            elif None in tree._children:
                tree = tree._children[None]
                parameters[tree._parameter] = _ESCAPED_NAMES.get(part, part)
            else:
                return {}, {}
        return tree._by_method, parameters


def route[Method: Callable[..., object]](
    method: str, path: str, needs: RequiredPermission = RequiredPermission.USER, **rest: Any
) -> Callable[[Method], Method]:
    """Mark a method as the handler of a route. `rest` contains other fields of `Route`.

    After the request, the method takes the parameters in `path` by name, then optionally a struct
    for the query string under any name, and `body`. It returns the body of the reply, or None if
    the reply has no body or has already been sent. `query`, `body` and `reply_type` default to the
    annotations. The first line of the docstring is the summary in the specification.
    """

    def mark(function: Method) -> Method:
        hints = get_type_hints(function)
        reply_type = rest.pop("reply_type", hints.pop("return"))
        for name in list(hints)[1:]:
            if name == "body":
                rest.setdefault("body", hints[name])
            elif f"{{{name}}}" not in path:
                rest.update(query=hints[name], query_argument=name)
        has_body = reply_type is not NoneType or "events" in rest
        function.__dict__["route"] = Route(
            method=method,
            path=path,
            needs=needs,
            reply_type=reply_type if reply_type is not NoneType else None,
            status=rest.pop("status", 200 if has_body else 204),
            decoder=msgspec.json.Decoder(rest.get("body"), float_hook=msgspec.Raw),
            summary=(function.__doc__ or "").splitlines()[0],
            name=function.__name__.strip("_"),
            handler=function,
            **rest,
        )
        return function

    return mark


def collect_routes(owner: object) -> list[Route]:
    """Return the routes defined by `owner`, an object or a class, in definition order."""
    kind = owner if isinstance(owner, type) else type(owner)
    return [
        msgspec.structs.replace(function.route, handler=getattr(owner, name))
        for name, function in vars(kind).items()
        if hasattr(function, "route")
    ]


class RoutedRequest(msgspec.Struct):
    """A request for a handler. A query may run only if the caller has the right `need`."""

    node: Node
    call: HttpRequest
    need: Need | None

    @property
    def permissions(self) -> Permissions:
        """The caller's current permissions."""
        return Permissions(self.node, self.call.login)


class BadRequest(Rejected):
    def __init__(self, detail: str, problem: str = "bad-request") -> None:
        super().__init__(problem, detail)


class Router:
    """Dispatches requests to `routes`, whose paths must all have the same first segment."""

    def __init__(self, routes: list[Route], node: Node, dashboard: Dashboard) -> None:
        self.routes = routes
        self._tree = RouteTree(routes)
        self._prefix = routes[0].path.split("/")[1]
        self._dashboard = dashboard
        self._node = node

    async def handles(self, call: HttpRequest) -> bool:
        """Dispatch the request to its route. Return whether it was handled."""
        if call.parts[0] != self._prefix:
            return False
        routes, raw_parts = self._tree.find(call.parts)
        route = self._select_route(call, routes)
        arguments = {
            name: _convert_part(name, value, route.accepts_pattern)
            for name, value in raw_parts.items()
        }
        query, body = read_query(call.query, route.query), _read_body(call, route)
        if route.query_argument:
            arguments[route.query_argument] = query
        if route.body is not None:
            arguments["body"] = body
        right = _TUBE_RIGHTS.get(route.needs)
        need = (right, raw_parts["tube"]) if right else None
        reply = await route.handler(RoutedRequest(self._node, call, need), **arguments)
        if reply is not None:
            call.reply_json(route.status, reply)
        elif route.reply_type is None:
            call.reply(route.status, b"")
        return True

    def _select_route(self, call: HttpRequest, routes: dict[str, Route]) -> Route:
        """Return the route for the request method after checking permissions. Raises Rejected."""
        method = "GET" if call.method == "HEAD" else call.method
        route = routes.get(method)
        if not routes:
            raise Rejected("no-such-path")
        if route is None:
            raise Rejected("no-such-method", headers={"Allow": ", ".join(sorted(routes))})
        if method != "GET" and call.is_cross_site:
            raise Rejected("cross-site")
        if method != "GET" and self._is_read_only(call) and not route.changes_only_session:
            raise Rejected("read-only")
        if self._node.has_users and not self._is_allowed(call, route.needs):
            need = OPERATE if route.needs is RequiredPermission.OPERATE else OBSERVE_ALL
            raise refuse(Permissions(self._node, call.login), need)
        return route

    def _is_read_only(self, call: HttpRequest) -> bool:
        """Return whether the request belongs to a read-only dashboard session."""
        if call.session is not None and call.session.is_read_only:
            return True
        return self._dashboard is Dashboard.READ_ONLY and call.header(CSRF_HEADER) is not None

    def _is_allowed(self, call: HttpRequest, needs: RequiredPermission) -> bool:
        """Return whether the caller has the permission, according to this node's state."""
        permissions = Permissions(self._node, call.login)
        if needs is RequiredPermission.OVERVIEW:
            return permissions.can_observe_all
        if needs is RequiredPermission.OPERATE:
            return permissions.is_operator
        return needs is RequiredPermission.NONE or permissions.has_user


def refuse(permissions: Permissions, *needs: Need) -> Rejected:
    """Return the error for a caller who lacks one of these rights."""
    return Rejected("not-authorized", explain(permissions, *needs))


def _read_body(call: HttpRequest, route: Route) -> object:
    """Return the decoded body. Raises BadRequest."""
    if route.body is None:
        if call.body:
            raise BadRequest("this endpoint does not accept a body")
        return None
    kind = (call.header("Content-Type") or "").partition(";")[0].strip().lower()
    if route.raw is not None and kind == RAW:
        return call.body
    # Many clients send a Content-Type with every request, including a DELETE without a body.
    if not call.body and route.body_is_optional and (not kind or route.method == "DELETE"):
        return route.decoder.decode(b"{}")
    if kind != JSON:
        supported = f"{JSON} or {RAW}" if route.raw is not None else JSON
        raise BadRequest(f"Content-Type: expected {supported}", "unsupported-media-type")
    try:
        return _decode(to_utf8(call.body), route)
    except UNDECODABLE as error:
        if route.repairs_text:
            with suppress(ValueError, *UNDECODABLE):
                return _decode(_repair_text(call.body), route)
        raise BadRequest(f"body: {describe_error(error)}") from None


def _decode(body: bytes, route: Route) -> object:
    try:
        return route.decoder.decode(body)
    except msgspec.ValidationError:
        if len(body) > WHOLE_NUMBER_BYTES:
            raise
        # JSON has only one type of number, and some languages write integers as 3.0.
        return msgspec.convert(_convert_whole_floats(_decode_untyped(body)), route.body)


@lru_cache(maxsize=256)
def _convert_part(name: str, value: str, accepts_pattern: bool) -> object:
    """Convert a path parameter. Raises BadRequest."""
    return convert(value, TubePattern if accepts_pattern else PARTS[name], name)


def to_utf8(body: bytes) -> bytes:
    """Convert a JSON body to UTF-8 without a byte order mark. Windows programs may send UTF-16.
    Raises UnicodeDecodeError."""
    encoding = "utf-8" if body.startswith(b'{"') else json.detect_encoding(body)
    return body if encoding == "utf-8" else body.decode(encoding).encode()


def _repair_text(body: bytes) -> bytes:
    """Return a JSON body in UTF-8, with U+FFFD for invalid bytes and unpaired surrogates.

    Raises ValueError or RecursionError.
    """
    value = json.loads(body.decode(json.detect_encoding(body), "replace"))
    text = json.dumps(value, ensure_ascii=False)
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace").encode()


def _convert_whole_floats(value: object) -> object:
    """Recursively convert whole-number floats to integers, except in the JSON body of a job."""
    if isinstance(value, msgspec.Raw):
        number = msgspec.json.decode(value, type=float)
        return int(number) if number.is_integer() else number
    if isinstance(value, list):
        return [_convert_whole_floats(item) for item in value]
    if isinstance(value, dict):
        return {
            key: item if key == "json" else _convert_whole_floats(item)
            for key, item in value.items()
        }
    return value


@cache
def _find_list_fields(kind: type) -> set[str]:
    return {item.name for item in msgspec.structs.fields(kind) if get_origin(item.type) is list}


def read_query[Query: msgspec.Struct](text: str, kind: type[Query]) -> Query:
    """Return the parameters of the query string. Raises BadRequest."""
    if not text and len(kind.__struct_defaults__) == len(kind.__struct_fields__):
        return kind()
    try:
        pairs = parse_qsl(
            text,
            keep_blank_values=True,
            strict_parsing=True,
            errors="strict",
            max_num_fields=_MAX_PARAMETERS,
        )
    except ValueError as error:
        raise BadRequest(f"invalid query string: {error}") from None
    found: dict[str, Any] = {}
    for name, value in pairs:
        if name in _find_list_fields(kind):
            found.setdefault(name, []).append(value)
        elif name in found:
            raise BadRequest(f"duplicate parameter {name}")
        else:
            found[name] = value
    return convert(found, kind, "parameters")


def convert(value: object, kind: Any, label: str) -> Any:
    """Convert `value` to the type `kind`. Raises BadRequest with a message that starts with
    `label`."""
    try:
        return msgspec.convert(value, kind, strict=False)
    except msgspec.ValidationError as error:
        raise BadRequest(f"{label}: {describe_error(error)}") from None


def describe_error(error: Exception) -> str:
    """Convert a msgspec error to a user-facing message."""
    if "truncated" in str(error):
        return "invalid JSON: the input is empty or incomplete, or contains an unpaired surrogate"
    if _BODY_IS_NOT_TEXT.fullmatch(str(error)):
        return f"{error}; use `json` for a JSON value"
    return _PATTERN.sub(_describe_pattern, str(error))


def _describe_pattern(found: re.Match[str]) -> str:
    if "A-Za-z0-9" in found[0]:
        return f"a name of {TUBE_NAME}"
    return "the id of a worker" if "[1-9][0-9]" in found[0] else "visible ASCII"
