"""The OpenAPI 3.1 specification, generated from the route table."""

import re
from collections.abc import Iterator
from typing import Any

import msgspec

import raftd
from raftd.server.web.http import problems
from raftd.server.web.http.routing import RAW, NoParameters, RequiredPermission, Route
from raftd.server.web.http.schemas import Schemas
from raftd.server.web.http.site import JSON
from raftd.server.web.http.sse import EVENT_STREAM
from raftd.server.web.v1.types import PARTS, TubePattern

#: Problem types common to all requests, requests with a body, writes, and authenticated requests.
_COMMON_PROBLEMS = (
    "bad-request",
    "unknown-name",
    "too-large",
    "too-slow",
    "not-ready",
    "stopping",
    "internal",
    "overloaded",
)
_BODY_PROBLEMS = ("unsupported-media-type",)
_WRITE_PROBLEMS = ("cross-site", "read-only")
_AUTH_PROBLEMS = (
    "not-authenticated",
    "not-authorized",
    "too-many-passwords",
    "over-quota",
    "not-committed",
)
#: The authentication methods.
_SECURITY = {
    "token": {"type": "http", "scheme": "bearer"},
    "password": {"type": "http", "scheme": "basic"},
    "certificate": {"type": "mutualTLS"},
}
#: The reply of the topics API to a failed request.
_FAILURE = {
    "type": "object",
    "properties": {"success": {"const": False}},
    "required": ["success"],
    "additionalProperties": False,
}
_BINARY = {"type": "string", "format": "binary"}
_NOT_LEADER = 400
_LEADER_HEADER = {
    "description": "The leader's HTTP address, if `topics_leader_only` is set.",
    "schema": {"type": "string"},
}
_REPLAYED_HEADER = {
    "description": "`true` if the request is a retry.",
    "schema": {"type": "string"},
}
_KEY_DESCRIPTION = (
    "A repeated request with the same key has no effect and returns the original reply. "
    "A key is kept for one hour, unless it is evicted at the memory limit."
)
_Object = dict[str, Any]


def specification(routes: list[Route]) -> bytes:
    """Return the document as JSON."""
    schemas = Schemas()
    paths: dict[str, _Object] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, schemas)
    return msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": {
                "title": "raftd",
                "version": raftd.__version__,
                "description": "A replicated job queue. Any node can serve any request. "
                "Changes are durable on a majority of nodes before the reply is sent.",
            },
            "paths": paths,
            "components": {"schemas": schemas.generate(), "securitySchemes": _SECURITY},
        }
    )


def _operation(route: Route, schemas: Schemas) -> _Object:
    operation: _Object = {
        "operationId": route.name,
        "summary": route.summary,
        "parameters": list(_parameters(route, schemas)),
        "responses": _successes(route, schemas) | _errors(route, schemas),
    }
    if route.needs is not RequiredPermission.NONE:
        operation["security"] = [{}, *({name: []} for name in _SECURITY)]
    if route.body is not None:
        content = {JSON: {"schema": schemas.add_request(route.body)}}
        if route.raw is not None:
            content[RAW] = {"schema": _BINARY}
        operation["requestBody"] = {"required": not route.body_is_optional, "content": content}
    return operation


def _parameters(route: Route, schemas: Schemas) -> Iterator[_Object]:
    def describe(name: str, place: str, kind: object, is_required: bool = False) -> _Object:
        schema = schemas.add_request(kind)
        return {"name": name, "in": place, "required": is_required, "schema": schema}

    for name in re.findall(r"{(\w+)}", route.path):
        yield describe(
            name, "path", TubePattern if route.accepts_pattern else PARTS[name], is_required=True
        )
    for place, struct in ("query", route.query), ("header", route.raw or NoParameters):
        for field in msgspec.structs.fields(struct):
            yield describe(field.encode_name, place, field.type, field.required)
    if route.key is not None:
        yield describe("Idempotency-Key", "header", route.key) | {"description": _KEY_DESCRIPTION}


def _successes(route: Route, schemas: Schemas) -> dict[int, _Object]:
    response: _Object = {"description": "Success."}
    if route.reply_type is not None:
        schema = schemas.add_reply(route.reply_type) if route.kind == JSON else _BINARY
        response["content"] = {route.kind: {"schema": schema}}
    if route.events:
        response["content"] = {EVENT_STREAM: _events(route, schemas)}
    others = dict.fromkeys(route.also, response.copy())
    if route.key is not None:
        response["headers"] = {"Idempotency-Replayed": _REPLAYED_HEADER}
    if route.links:
        response["links"] = {
            name: {"operationId": name, **link} for name, link in route.links.items()
        }
    return {route.status: response, **others}


def _errors(route: Route, schemas: Schemas) -> dict[int, _Object]:
    names = [*_COMMON_PROBLEMS, *route.problems]
    parts = route.path.split("/")[1:]
    is_topic = parts[0] in problems.TOPIC_PATHS
    if not is_topic:
        names += _BODY_PROBLEMS if route.body is not None else ()
        names += _WRITE_PROBLEMS if route.method != "GET" else ()
    names += _AUTH_PROBLEMS if route.needs is not RequiredPermission.NONE else ()
    document = {problems.CONTENT_TYPE: {"schema": schemas.add_reply(problems.Problem)}}
    responses: dict[int, _Object] = {}
    for name, kind in problems.PROBLEMS.items():
        if name in names:
            status = problems.find_topic_status(parts, name)
            content = {JSON: {"schema": _FAILURE}} if status else document
            text = f"{kind.title}." if status else f"{kind.title} (`{problems.PATH}#{name}`)."
            status = status or kind.status
            found = responses.setdefault(status, {"description": "", "content": content})
            found["description"] = f"{found['description']} {text}".lstrip()
    if is_topic and route.path != "/status":
        responses[_NOT_LEADER]["headers"] = {"X-Raft-Leader": _LEADER_HEADER}
    return responses


def _events(route: Route, schemas: Schemas) -> _Object:
    """Return the content of an event stream, with a schema for each type of event."""
    kinds = [
        {
            "type": "object",
            "properties": {
                "event": {"type": "string", "const": name},
                "id": {"type": "string"},
                "data": {
                    "type": "string",
                    "contentMediaType": JSON,
                    "contentSchema": schemas.add_reply(kind),
                },
            },
            "required": ["event", "data"],
        }
        for name, kind in route.events.items()
    ]
    return {"schema": {"anyOf": kinds}}
