"""Requests to a running node over its listeners, and its replies as JSON.

A request is a line of text that begins with the interface: `GET /v1/tubes`, `line stats-tube mail`,
`client [24, 1]` (a request of the client protocol as JSON). Nothing here depends on the version of
the node.
"""

import http.client
import json
import socket
from typing import Any, NamedTuple

import msgspec
import yaml

_TIMEOUT_S = 10.0


class Node(NamedTuple):
    """The ports of a node on loopback, and the token of the user `root`."""

    host: str
    line: int
    client: int
    http: int
    token: str = ""


def send(node: Node, request: str) -> Any:
    """Return the reply to a request."""
    interface, _, rest = request.partition(" ")
    match interface:
        case "line":
            return _send_line(node, rest)
        case "client":
            return _send_to_client_listener(node, json.loads(rest))
    return call(node, interface, rest)


def call(
    node: Node, method: str, path: str, body: object = None, headers: dict[str, str] | None = None
) -> list[Any]:
    """Return the status and the body of an HTTP call."""
    connection = http.client.HTTPConnection(node.host, node.http, timeout=_TIMEOUT_S)
    sent = dict(headers or {})
    if node.token:
        sent["Authorization"] = f"Bearer {node.token}"
    data = None
    if body is not None:
        data, sent["Content-Type"] = json.dumps(body), "application/json"
    try:
        connection.request(method, path, data, sent)
        response = connection.getresponse()
        text = response.read()
    finally:
        connection.close()
    return [response.status, json.loads(text) if text else None]


def _send_line(node: Node, command: str) -> Any:
    """Return statistics and lists as JSON, and any other reply as text."""
    with socket.create_connection((node.host, node.line), _TIMEOUT_S) as connection:
        with connection.makefile("rb") as replies:
            if node.token:
                connection.sendall(f"auth root {node.token}\r\n".encode())
                replies.readline()
            connection.sendall(f"{command}\r\n".encode())
            line = replies.readline().decode().rstrip("\r\n")
            word, *numbers = line.split()
            if word not in ("OK", "FOUND"):
                return line
            data = replies.read(int(numbers[-1]) + 2)[:-2]
            return yaml.safe_load(data) if word == "OK" else [line, data.decode("latin-1")]


def _send_to_client_listener(node: Node, request: list[Any]) -> str:
    """Return the reply to a request of the client protocol, in hexadecimal."""
    hello = ["", b"", "", node.token] if node.token else []
    with socket.create_connection((node.host, node.client), _TIMEOUT_S) as connection:
        with connection.makefile("rb") as replies:
            connection.sendall(_frame(b"raftd-client\x01" + msgspec.msgpack.encode(hello)))
            _read_frame(replies)
            connection.sendall(_frame(msgspec.msgpack.encode(request)))
            return _read_frame(replies).hex()


def _frame(body: bytes) -> bytes:
    return len(body).to_bytes(4, "big") + body


def _read_frame(stream: Any) -> bytes:
    data: bytes = stream.read(int.from_bytes(stream.read(4), "big"))
    return data


def read_output(output: str) -> Any:
    """Parse the output of a command as JSON, JSON Lines or lines of text."""
    try:
        return json.loads(output)
    except json.JSONDecodeError:
        lines = output.splitlines()
    return [json.loads(line) for line in lines] if output.startswith("{") else lines
