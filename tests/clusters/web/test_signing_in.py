"""The server side of the dashboard: its files and headers, browser sessions, and the limits of
their cookies."""

import http.client
import json
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from raftd.common.passwords import hash_token
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import ALL_TUBES, Grant, Right
from raftd.protocol.wire import client as w
from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import ProcessCluster

pytestmark = [pytest.mark.extended, pytest.mark.slow]

TOKEN = "raftd-of-root"


class Response(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def problem(self) -> str:
        return self.json["type"].partition("#")[2]


class Browser:
    """A client that keeps cookies and sends headers like a browser that shows the dashboard."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.cookie = self.secret = ""

    def request(self, method: str, path: str, body: Any = None, **headers: str) -> Response:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=15)
        all_headers = {"Host": f"127.0.0.1:{self.port}", "Sec-Fetch-Site": "same-origin", **headers}
        if self.cookie:
            all_headers.setdefault("Cookie", self.cookie)
        if body is not None:
            all_headers["Content-Type"] = "application/json"
        try:
            connection.request(
                method, path, json.dumps(body) if body is not None else None, all_headers
            )
            response = connection.getresponse()
            if response.getheader("Content-Type", "").startswith("text/event-stream"):
                return Response(response.status, response.headers, response.read(20))
            return Response(response.status, response.headers, response.read())
        finally:
            connection.close()

    def change(self, method: str, path: str, body: Any = None) -> Response:
        return self.request(method, path, body, **{"Raftd-Page": self.secret})

    def sign_in(self, token: str = TOKEN, **options: Any) -> Response:
        response = self.request(
            "POST", "/v1/session", options, Authorization=f"Bearer {token}", **{"Raftd-Page": ""}
        )
        if response.status == 201:
            self.cookie = response.headers["Set-Cookie"].partition(";")[0]
            self.secret = response.json["secret"]
        return response


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    with ProcessCluster(tmp_path_factory.mktemp("signing-in"), 1) as cluster:
        cluster.leader()
        with AdminConnection(("127.0.0.1", cluster.addresses[1]["client"]), 10) as first:
            grants = [g.AddGrant("root", Grant(right, ALL_TUBES)) for right in Right]
            changes = [g.AddUser("root"), g.AddToken("root", "t", hash_token(TOKEN)), *grants]
            wait_for(
                lambda: (
                    first.send_request(w.ChangeAccessRequest(1, changes)).reply == r.AccessChanged()
                ),
                description="the first user",
            )
        yield cluster.addresses[1]


@pytest.fixture
def browser(ports: dict[str, int]) -> Browser:
    return Browser(ports["http"])


def test_page_is_public_and_has_a_strict_content_security_policy(browser):
    page = browser.request("GET", "/")
    assert page.status == 200
    policy = dict(
        part.strip().partition(" ")[::2]
        for part in page.headers["Content-Security-Policy"].split(";")
    )
    assert policy["default-src"] == "'none'"
    assert policy["script-src"] == policy["style-src"] == "'self'"
    assert policy["connect-src"].startswith("'self' http://127.0.0.1:")
    assert (
        policy["require-trusted-types-for"],
        policy["trusted-types"],
        policy["frame-ancestors"],
    ) == ("'script'", "'none'", "'none'")
    assert b"<script>" not in page.body
    assert b"style=" not in page.body


def test_page_files_are_cached_with_etags(browser):
    script = browser.request("GET", "/page/main.js")
    assert (script.status, script.headers["Content-Type"]) == (
        200,
        "text/javascript; charset=utf-8",
    )
    response = browser.request("GET", "/page/main.js", **{"If-None-Match": script.headers["ETag"]})
    assert (response.status, response.body) == (304, b"")
    assert browser.request("GET", "/page/../setup.py").status in (401, 404)
    assert browser.request("GET", "/page/nothing.js").status == 404
    assert browser.request("POST", "/page/main.js").status == 405


def test_session_of_an_unauthenticated_browser_has_no_details(browser):
    session = browser.request("GET", "/v1/session").json
    assert (session["has_users"], session["user"], session["operates"], session["sees_all"]) == (
        True,
        None,
        False,
        False,
    )
    assert session["grants"] == []
    response = browser.request("GET", "/v1/stats", **{"Raftd-Page": ""})
    assert response.status == 401
    # with Basic, the browser would show its own password prompt
    assert response.headers["WWW-Authenticate"] == "Bearer"


def test_sign_in_with_a_token_sets_a_session_cookie(browser):
    assert browser.sign_in("raftd-wrong").status == 401
    signed_in = browser.sign_in()
    attributes = signed_in.headers["Set-Cookie"].split("; ")[1:]
    assert {"HttpOnly", "SameSite=Strict", "Path=/"} <= set(attributes)
    assert (signed_in.json["user"], signed_in.json["operates"], signed_in.json["is_browser"]) == (
        "root",
        True,
        True,
    )
    # a stolen cookie alone does not allow changes
    assert browser.request("GET", "/v1/session").json["secret"] == ""
    assert browser.request("GET", "/v1/users").json["users"][0]["name"] == "root"
    assert browser.request("GET", "/summary").status == 200
    assert browser.change("POST", "/v1/tubes/t/jobs", {"body": "x"}).status == 201


def test_changes_require_the_csrf_token(browser):
    browser.sign_in()
    for headers in ({}, {"Raftd-Page": ""}, {"Raftd-Page": "x"}, {"Raftd-Page": "é"}):
        response = browser.request("POST", "/v1/tubes/t/jobs", {"body": "x"}, **headers)
        assert (response.status, response.problem) == (403, "cross-site")
    assert (
        browser.request(
            "POST",
            "/v1/tubes/t/jobs",
            {"body": "x"},
            **{"Raftd-Page": browser.secret, "Sec-Fetch-Site": "same-site"},
        ).status
        == 403
    )


def test_cookie_is_not_valid_outside_the_dashboard_api(browser):
    browser.sign_in()
    for path in ("/message/t", "/topic", "/metrics", "/status"):
        assert browser.request("GET", path, **{"Raftd-Page": browser.secret}).status == 401, path


def test_read_only_session_rejects_changes(browser):
    assert browser.sign_in(is_read_only=True).json["is_read_only"]
    assert browser.request("GET", "/v1/tubes").status == 200
    for method, path, body in (
        ("POST", "/v1/tubes/t/jobs", {"body": "x"}),
        ("DELETE", "/v1/cluster/members/1", None),
        ("PUT", "/v1/tubes/x", None),
    ):
        response = browser.change(method, path, body)
        assert (response.status, response.problem) == (403, "read-only")
    assert browser.change("DELETE", "/v1/session").status == 204


def test_read_only_session_cannot_gain_permissions(browser):
    browser.sign_in(is_read_only=True)
    response = browser.change("POST", "/v1/session", {"is_read_only": False})
    assert (response.status, response.problem) == (400, "bad-request")
    connection = http.client.HTTPConnection("127.0.0.1", browser.port, timeout=15)
    # the value of the cookie is not a token, even on a connection that has sent the cookie
    try:
        for headers, status in (
            ({"Cookie": browser.cookie}, 200),
            ({"Authorization": browser.cookie.partition("=")[2]}, 401),
        ):
            connection.request("GET", "/v1/stats", headers=headers)
            response = connection.getresponse()
            response.read()
            assert response.status == status
    finally:
        connection.close()


def test_new_sign_in_ends_the_previous_session(browser):
    browser.sign_in()
    cookie = browser.cookie
    assert browser.sign_in().status == 201
    browser.cookie = cookie
    assert browser.request("GET", "/v1/stats").status == 401


@pytest.mark.parametrize("path", ["/events", "/summary"])
def test_event_stream_ends_at_sign_out(browser, path):
    browser.sign_in()
    connection = http.client.HTTPConnection("127.0.0.1", browser.port, timeout=15)
    try:
        connection.request("GET", path, headers={"Cookie": browser.cookie})
        stream = connection.getresponse()
        assert stream.readline().startswith(b"retry:")
        assert browser.change("DELETE", "/v1/session").status == 204
        rest = stream.read()  # to its end
        assert b"event: job" not in rest
    finally:
        connection.close()


def test_browser_requests_with_an_unknown_host_name_are_rejected(browser):
    headers = {"Host": "evil.example", "User-Agent": "Mozilla/5.0", "Accept-Language": "en"}
    for path in ("/", "/v1/session", "/summary", "/events", "/metrics", "/v1/backup"):
        response = browser.request("GET", path, **headers)
        assert (response.status, response.problem) == (403, "unknown-name"), path
    assert browser.request("GET", "/healthz", **headers).status == 200


def test_backup_rejects_requests_from_other_sites(browser):
    browser.sign_in()
    assert browser.request("GET", "/v1/backup", **{"Sec-Fetch-Site": "same-site"}).status == 403
    assert browser.request("GET", "/v1/backup").status == 200


def test_cookie_is_invalid_after_sign_out(browser):
    browser.sign_in()
    cookie = browser.cookie
    signed_out = browser.change("DELETE", "/v1/session")
    assert signed_out.status == 204
    assert "Max-Age=0" in signed_out.headers["Set-Cookie"]
    browser.cookie = cookie
    assert browser.request("GET", "/v1/stats").status == 401


def test_revoking_a_token_ends_its_browser_sessions(browser, ports):
    with AdminConnection(
        ("127.0.0.1", ports["client"]), 10, credentials=CredentialFiles(token=TOKEN)
    ) as operator:
        change = g.AddToken("root", "second", hash_token("raftd-second"))
        assert operator.send_request(w.ChangeAccessRequest(1, [change])).reply == r.AccessChanged()
        assert browser.sign_in("raftd-second").status == 201
        assert (
            operator.send_request(w.ChangeAccessRequest(1, [g.RemoveToken("root", "second")])).reply
            == r.AccessChanged()
        )
    wait_for(
        lambda: browser.request("GET", "/v1/session").json["user"] is None,
        description="the end of the session",
    )
    assert browser.request("GET", "/v1/stats").status == 401
