"""The OpenAPI 3.1 specification, generated from the route table."""

from __future__ import annotations

from typing import Any

import msgspec

import raftd
from raftd.limits import MAX_IDEMPOTENCY_KEYS
from raftd.web import problems
from raftd.web.routes import RAW, Needs, Route
from raftd.web.shapes import MORE_SCHEMA
from raftd.web.site import JSON
from raftd.web.stream import EVENT_STREAM

#: Problem types common to all calls, calls with a body, writes, and authenticated calls.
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
_EVENTS = EVENT_STREAM.partition(";")[0]
_REF = "#/components/schemas/{name}"
#: The reply of `/topic` and `/message` to a failed request.
_FAILURE = {
    "type": "object",
    "properties": {"success": {"const": False}},
    "required": ["success"],
    "additionalProperties": False,
}
_NOT_LEADER = 400
_LEADER_HEADER = {
    "description": "The leader's HTTP address, if `topics_leader_only` is set.",
    "schema": {"type": "string"},
}


def specification(routes: list[Route]) -> bytes:
    """Return the document as JSON."""
    kinds = _kinds(routes)
    schemas, components = msgspec.json.schema_components(kinds, ref_template=_REF)
    for name, more in MORE_SCHEMA.items():
        components[name].update(more)
    schema_of = dict(zip(map(repr, kinds), schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, schema_of)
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
            "components": {"schemas": components, "securitySchemes": _SECURITY},
        }
    )


def _kinds(routes: list[Route]) -> list[Any]:
    kinds: dict[str, Any] = {repr(problems.Problem): problems.Problem}
    for route in routes:
        fields = [
            item.type
            for kind in (route.query, route.raw)
            if kind is not None
            for item in msgspec.structs.fields(kind)
        ]
        for kind in (
            *(route.answer, route.body, route.key),
            *(*route.parts.values(), *fields, *route.events.values()),
        ):
            if kind is not None:
                kinds[repr(kind)] = kind
    return list(kinds.values())


def _operation(route: Route, schema_of: dict[str, Any]) -> dict[str, Any]:
    parameters: list[dict[str, Any]] = [
        {"name": name, "in": "path", "required": True, "schema": schema_of[repr(kind)]}
        for name, kind in route.parts.items()
    ]
    parameters += [
        _parameter(item, "query", schema_of) for item in msgspec.structs.fields(route.query)
    ]
    if route.raw is not None:
        parameters += [
            _parameter(item, "header", schema_of) for item in msgspec.structs.fields(route.raw)
        ]
    if route.key is not None:
        description = (
            "A repeated request with the same key has no effect and returns the original reply. "
            f"Keys are kept for an hour, up to {MAX_IDEMPOTENCY_KEYS:,} keys."
        )
        schema = schema_of[repr(route.key)]
        parameters.append(
            {
                "name": "Idempotency-Key",
                "in": "header",
                "required": False,
                "schema": schema,
                "description": description,
            }
        )
    operation: dict[str, Any] = {
        "operationId": route.name,
        "summary": route.summary,
        "parameters": parameters,
        "responses": {},
    }
    if route.needs is not Needs.NOTHING:
        operation["security"] = [{}, *({name: []} for name in _SECURITY)]
    if route.body is not None:
        content = {JSON: {"schema": schema_of[repr(route.body)]}}
        if route.raw is not None:
            content[RAW] = {"schema": {}}
        operation["requestBody"] = {"required": not route.body_is_optional, "content": content}
    responses = operation["responses"]
    responses[str(route.status)] = {"description": "Done."}
    if route.answer is not None:
        responses[str(route.status)]["content"] = {
            route.kind: {"schema": schema_of[repr(route.answer)] if route.kind == JSON else {}}
        }
    if route.events:
        responses[str(route.status)]["content"] = {_EVENTS: _events(route, schema_of)}
    for status in route.also:
        responses[str(status)] = dict(responses[str(route.status)])
    if route.key is not None:
        replayed = {
            "description": "true if the request is a retry.",
            "schema": {"type": "string"},
        }
        responses[str(route.status)]["headers"] = {"Idempotency-Replayed": replayed}
    if route.links:
        responses[str(route.status)]["links"] = {
            name: {"operationId": name, **link} for name, link in route.links.items()
        }
    names = [*_COMMON_PROBLEMS, *route.problems]
    if not route.failures:
        names += _BODY_PROBLEMS if route.body is not None else ()
        names += _WRITE_PROBLEMS if route.method != "GET" else ()
    names += _AUTH_PROBLEMS if route.needs is not Needs.NOTHING else ()
    for name in sorted(set(names), key=list(problems.PROBLEMS).index):
        kind = problems.PROBLEMS[name]
        response = responses.setdefault(
            str(kind.status),
            {
                "description": "",
                "content": {problems.CONTENT_TYPE: {"schema": schema_of[repr(problems.Problem)]}},
            },
        )
        response["description"] = (
            f"{response['description']} {kind.title} (`{problems.PATH}#{name}`).".strip()
        )
    for status in route.failures:
        response = responses.setdefault(
            str(status), {"description": "Nothing was changed.", "content": {}}
        )
        response["content"][JSON] = {"schema": _FAILURE}
        if status == _NOT_LEADER:
            response["headers"] = {"X-Raft-Leader": _LEADER_HEADER}
    return operation


def _events(route: Route, schema_of: dict[str, Any]) -> dict[str, Any]:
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
                    "contentSchema": schema_of[repr(kind)],
                },
            },
            "required": ["event", "data"],
        }
        for name, kind in route.events.items()
    ]
    return {"schema": {"anyOf": kinds}}


def _parameter(item: Any, where: str, schema_of: dict[str, Any]) -> dict[str, Any]:
    return {
        "name": item.encode_name,
        "in": where,
        "required": item.required,
        "schema": schema_of[repr(item.type)],
    }
