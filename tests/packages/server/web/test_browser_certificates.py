"""Browser sessions of users who signed in with a certificate."""

import re

from raftd.protocol.schema.users import Login
from raftd.server.listeners.auth.authentication import Authentication
from tests.packages.server.listeners.harness import Listener, Listeners, make_users


def send_request(connection: Listener, method: str, cookie: str = "") -> tuple[int, str]:
    """Return the status and the cookie of the reply."""
    head = f"{method} /v1/session HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n"
    data = connection.send(f"{head}Cookie: {cookie}\r\n\r\n".encode(), 200).decode()
    match = re.search("Set-Cookie: ([^;]+)", data)
    return int(data.split()[1]) if '"user":null' not in data else 0, match[1] if match else ""


def test_cookie_requires_certificate_of_its_session(monkeypatch):
    """Otherwise a cookie would stay valid after its certificate is revoked."""
    listeners = Listeners()
    make_users(listeners, "raftd-of-root")
    http = listeners.http()
    certified = http.connect()
    monkeypatch.setattr(
        Authentication,
        "by_certificate",
        lambda self, transport: (
            Login("certificate", "root") if transport is certified.transport else None
        ),
    )
    status, cookie = send_request(certified, "POST")
    assert status == 201
    assert send_request(certified, "GET", cookie)[0] == 200
    assert send_request(http.connect(), "GET", cookie)[0] == 0
