"""The HTTP listener: headers of replies, and requests that are rejected before any handler."""

import gc
import json
import weakref

import pytest
from msgspec.structs import replace

from raftd.raft.membership import Membership
from raftd.raft.messages import Configuration
from raftd.server.config import Dashboard
from raftd.server.web.dashboard.static import DashboardFiles
from raftd.server.web.http.site import HTTP_IDLE_S
from raftd.server.web.topics import Topics
from tests.packages.server.listeners.harness import Listeners, make_users


@pytest.fixture(scope="module")
def http():
    listener = Listeners().http()
    handler, files = listener.site.handler, DashboardFiles(Dashboard.FULL, [])

    async def respond(call):
        if not files.handles(call):
            await handler(call)

    listener.site.handler = respond
    return listener


def send(http, *lines: str) -> tuple[int, dict[str, str], bytes]:
    """Send a request. Return the status, headers and body of the response."""
    data = http.connect().send("\r\n".join([*lines, "", ""]).encode(), 100)
    head, _, body = data.partition(b"\r\n\r\n")
    status, *fields = head.decode().split("\r\n")
    return int(status.split()[1]), dict(field.split(": ", 1) for field in fields), body


@pytest.mark.parametrize("prefix", ["", "W/", '"other", W/'])
def test_file_with_matching_etag_is_not_sent_again(http, prefix):
    request = ("GET /page/main.js HTTP/1.1", "Host: a")
    tag = send(http, *request)[1]["ETag"]
    status, headers, body = send(http, *request, f"If-None-Match: {prefix}{tag}")
    assert (status, headers["ETag"], body) == (304, tag, b"")
    assert "Content-Length" not in headers
    assert send(http, *request, 'If-None-Match: W/"other"')[0] == 200


@pytest.mark.parametrize(
    ("lines", "status"),
    [
        (("GARBAGE",), 400),
        (("POST /v1/reserve HTTP/1.1", "Host: a", "Content-Length: 99999999"), 413),
        (("POST /v1/reserve HTTP/1.1", "Host: a", "Content-Length: " + "9" * 5_000), 400),
        (("GET /healthz HTTP/1.1",), 400),
        (("GET /healthz HTTP/1.1", "Host: a", "Host: b"), 400),
        (("GET /healthz HTTP/1.0",), 200),
    ],
)
def test_every_response_has_a_date(http, lines, status):
    found, headers, _ = send(http, *lines)
    assert found == status
    assert headers["Date"].endswith(" GMT")
    assert headers["X-Content-Type-Options"] == "nosniff"


def test_bug_in_a_handler_gives_500_and_the_listener_continues(http, monkeypatch):
    async def handler(call):
        raise ZeroDivisionError

    with monkeypatch.context() as patch:
        patch.setattr(http.site, "handler", handler)
        assert send(http, "GET /healthz HTTP/1.1", "Host: a")[0] == 500
    assert send(http, "GET /healthz HTTP/1.1", "Host: a")[0] == 200


def test_line_break_in_a_header_value_does_not_start_another_header(http, monkeypatch):
    async def handler(call):
        call.reply_json(200, call.parts, {"X-Name": call.parts[0]})

    monkeypatch.setattr(http.site, "handler", handler)
    _, headers, body = send(http, "GET /a%0D%0AX-Other:%20b/c%2Fd HTTP/1.1", "hOST: a")
    assert headers["X-Name"] == "a X-Other: b"
    assert body.endswith(b'"c/d"]\n')


@pytest.mark.parametrize(
    ("line", "given", "framing", "body"),
    [
        ("GET / HTTP/1.1", {}, {"Transfer-Encoding": "chunked"}, b"2\r\nab\r\n0\r\n\r\n"),
        ("GET / HTTP/1.1", {"Content-Length": "2"}, {"Content-Length": "2"}, b"ab"),
        ("GET / HTTP/1.0", {}, {"Connection": "close"}, b"ab"),
        ("HEAD / HTTP/1.1", {}, {}, b""),
    ],
)
def test_end_of_a_stream_is_unambiguous(http, monkeypatch, line, given, framing, body):
    async def handler(call):
        if stream := call.stream("text/plain", object(), given):
            stream.write(b"ab")
            stream.finish()

    monkeypatch.setattr(http.site, "handler", handler)
    _, headers, found = send(http, line, "Host: a")
    names = headers.keys() & {"Transfer-Encoding", "Content-Length", "Connection"}
    assert ({name: headers[name] for name in names}, found) == (framing, body)


def test_readiness_can_exclude_the_leader_check():
    listeners = Listeners(3)
    listeners.cluster.partition({1}, {2, 3})
    listeners.cluster.run(3_000)
    http = listeners.http(1)
    assert (http.get("/readyz"), http.get("/readyz?exclude=leader")) == (503, 200)


@pytest.mark.parametrize(("has_slots", "status"), [(False, 200), (True, 503)])
def test_learner_is_ready_only_with_manual_membership(has_slots, status):
    listeners = Listeners(2)
    leader = listeners.cluster.leader
    learner = 3 - leader
    node = listeners.cluster[learner]
    node.config = replace(node.config, has_slots=has_slots)
    node.raft.membership = Membership(Configuration(b"id", (leader,), learners=(learner,)), 0, ())
    assert listeners.http(learner).get("/readyz") == status


def test_draining_node_replays_the_put_of_an_authenticated_user():
    listeners = Listeners()
    make_users(listeners, "raftd-secret")
    http = listeners.http()
    request = (
        "POST /v1/tubes/t/jobs HTTP/1.1",
        "Host: a",
        "Authorization: Bearer raftd-secret",
        "Content-Type: application/octet-stream",
    )
    assert send(http, *request, "Idempotency-Key: a")[0] == 201
    listeners.context[1].draining = True
    status, headers, _ = send(http, *request, "Idempotency-Key: a")
    assert (status, headers.get("Idempotency-Replayed")) == (201, "true")
    assert send(http, *request, "Idempotency-Key: b")[0] == 503


def test_connection_is_not_idle_while_it_waits_for_a_reply(http, monkeypatch):
    calls = []

    async def handler(call):
        calls.append(call)

    monkeypatch.setattr(http.site, "handler", handler)
    connection = http.connect()
    connection.send(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    http.site.clock.advance(2 * HTTP_IDLE_S)
    calls[0].reply(204, b"")
    http.site.clock.advance(HTTP_IDLE_S - 1)
    assert not connection.is_closed
    http.site.clock.advance(1)
    assert connection.is_closed


def test_request_that_starts_just_before_the_idle_timeout_is_served(http):
    connection = http.connect()
    http.site.clock.advance(HTTP_IDLE_S - 1)
    connection.send(b"GET /healthz HTTP/1.1\r\n")
    http.site.clock.advance(2)
    assert connection.send(b"Host: a\r\n\r\n").startswith(b"HTTP/1.1 200")
    assert not connection.is_closed


@pytest.mark.parametrize(
    "headers",
    [
        ["Origin: http://b"],
        ["Referer: http://b/"],
        ["Sec-Fetch-Site: cross-site"],
        ["User-Agent: Mozilla/5.0", "Accept-Language: en"],
    ],
)
def test_each_browser_header_reveals_a_cross_site_request(http, headers):
    assert send(http, "GET /v1/backup HTTP/1.1", "Host: a", *headers)[0] == 403


@pytest.mark.parametrize("path", ["/v1/stats", "/events"])
def test_closed_connection_is_in_no_reference_cycle(http, path):
    gc.disable()
    try:
        connection = http.connect()
        assert http.get(path, connection=connection) == 200
        connection.hang_up()
        channel = weakref.ref(connection.protocol)
        del connection
        assert channel() is None
    finally:
        gc.enable()


@pytest.mark.parametrize(
    ("coding", "body", "status"),
    [("UTF-8", b'{"topic": "t"}', 200), ("gzip", b"\x1f\x8b\x08", 400)],
    ids=["charset", "gzip"],
)
def test_json_body_is_parsed_regardless_of_its_content_coding(coding, body, status):
    listeners = Listeners(1)
    http, cluster = listeners.http(), listeners.cluster
    topics = Topics(cluster[1], cluster.scheduler, listeners.context[1], False, lambda node: None)
    http.site.handler = topics.handles
    head = (
        "PUT /topic HTTP/1.1\r\nHost: a\r\n"
        f"Content-Encoding: {coding}\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    reply = http.connect().send(head.encode() + body, 100)
    assert int(reply.split()[1]) == status
    assert json.loads(reply.partition(b"\r\n\r\n")[2]) == {"success": status == 200}


def test_event_stream_disables_the_buffering_of_proxies(http):
    assert send(http, "GET /events HTTP/1.1", "Host: a")[1]["X-Accel-Buffering"] == "no"


def test_request_for_a_topic_gets_the_failure_of_its_api_when_the_node_stops():
    listeners = Listeners(3, has_leader=False)
    http, clock = listeners.http(), listeners.cluster.scheduler
    topics = Topics(http.site.node, clock, listeners.context[1], False, lambda leader: None)
    http.site.handler = topics.handles
    connection = http.connect()
    assert not connection.send(b"GET /message/t HTTP/1.1\r\nHost: a\r\n\r\n", 10)
    http.site.stop()
    head, _, body = connection.wait(10).partition(b"\r\n\r\n")
    assert (head.split()[1], json.loads(body)) == (b"503", {"success": False})


@pytest.mark.parametrize(
    ("lines", "status", "reason"),
    [
        (("PUT /message HTTP/1.1", "Host: a", "Content-Length: 99999999"), 400, "larger"),
        (("PUT http://a/topic?x HTTP/1.1", "Host: a", "Content-Length: -1"), 400, "invalid"),
        (("PUT /topic HTTP/1.1", "Host: a", "Transfer-Encoding: chunked", "", "z"), 400, "invalid"),
        (("GET /status HTTP/1.1",), 400, "Host"),
    ],
)
def test_invalid_request_on_a_path_of_the_topics_api_has_its_format(lines, status, reason):
    listeners = Listeners(1)
    make_users(listeners, "raftd_" + "a" * 43)
    found, headers, body = send(listeners.http(), *lines)
    assert (found, json.loads(body)) == (status, {"success": False})
    assert headers["Content-Type"] == "application/json"
    assert reason in headers["X-Raftd-Error"]


def test_failed_login_on_a_path_of_the_topics_api_has_a_problem_document():
    listeners = Listeners(1)
    make_users(listeners, "raftd_" + "a" * 43)
    status, _, body = send(listeners.http(), "GET /message/t HTTP/1.1", "Host: a")
    problem = json.loads(body)
    assert (status, problem["success"]) == (401, False)
    assert problem["type"].endswith("#not-authenticated")


def test_error_format_does_not_depend_on_the_previous_request(http):
    connection = http.connect()
    assert b"X-Raftd-Error" in connection.send(b"GET /topic HTTP/1.1\r\n\r\n", 100)
    assert b"application/problem+json" in connection.send(b"GARBAGE\r\n\r\n", 100)


@pytest.fixture
def echo(http, monkeypatch):
    """Return a connection to a handler that replies with the path, a header and the body."""

    async def handler(call):
        call.reply_json(200, [call.parts, call.header("X-Name"), call.body.decode()])

    monkeypatch.setattr(http.site, "handler", handler)
    return http.connect()


UPGRADE = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"
SIZED = b"Content-Length: 3\r\n\r\nabc"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n2;x=y\r\nbc\r\n0\r\nX-Name: late\r\n\r\n"


@pytest.mark.parametrize("piece_bytes", [1, 7, 1_000])
@pytest.mark.parametrize("offer", [b"", UPGRADE], ids=["plain", "upgrade"])
@pytest.mark.parametrize("body", [SIZED, CHUNKED], ids=["sized", "chunked"])
def test_request_arrives_whole_however_it_is_framed(echo, body, offer, piece_bytes):
    request = b"POST /a/b HTTP/1.1\r\nHost: a\r\n" + offer + body
    for _ in range(2):
        pieces = (request[at : at + piece_bytes] for at in range(0, len(request), piece_bytes))
        reply = b"".join(map(echo.send, pieces))
        assert json.loads(reply.partition(b"\r\n\r\n")[2]) == [["a", "b"], None, "abc"]
    assert not echo.is_closed


@pytest.mark.parametrize(("line", "cause"), [("PSOT /", "method"), ("GET /?a=ü", "url")])
def test_mistyped_request_has_its_cause(http, line, cause):
    status, _, body = send(http, f"{line} HTTP/1.1", "Host: a")
    assert (status, cause in json.loads(body)["detail"]) == (400, True)


def test_header_has_its_first_value_without_surrounding_space(echo):
    reply = echo.send(b"GET / HTTP/1.1\r\nHost: a\r\nx-NAME: \tb c \r\nX-Name: d\r\n\r\n")
    assert json.loads(reply.partition(b"\r\n\r\n")[2])[1] == "b c"


def test_client_that_expects_the_status_100_receives_it_once(echo):
    head = b"POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n"
    assert echo.send(head) == b"HTTP/1.1 100 Continue\r\n\r\n"
    assert echo.send(b"a") == b""
    assert echo.send(b"b").startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize("offer", [b"", UPGRADE], ids=["plain", "upgrade"])
def test_pipelined_request_is_not_served_and_its_client_learns_that(echo, offer):
    reply = echo.send(2 * (b"POST / HTTP/1.1\r\nHost: a\r\n" + offer + SIZED))
    assert (reply.count(b"HTTP/1.1 200"), b"Connection: close" in reply) == (1, True)
    assert echo.is_closed


@pytest.mark.parametrize(
    "request_",
    [
        b"GET / HTTP/2.0\r\nHost: a\r\n\r\n",
        b"GET /\r\n\r\n",
        b"GET /" + b"a" * 17_000 + b" HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nX-Name: " + b"a" * 17_000,
        b"GET / HTTP/1.1\r\nHost: a\r\n" + b"X-Name: a\r\n" * 100 + b"\r\n",
        b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n" + CHUNKED,
        b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n" + SIZED,
        b"POST / HTTP/1.1\r\nHost: a\r\n" + CHUNKED.replace(b"chunked", b"gzip, chunked"),
        b"POST / HTTP/1.1\r\nHost: a\r\n" + CHUNKED[:-4] + b"a" * 40_000,
    ],
    ids=["2.0", "0.9", "target", "header", "headers", "both", "two sizes", "gzip", "trailer"],
)
def test_ambiguous_or_endless_request_is_rejected(echo, request_):
    pieces = (request_[at : at + 4_096] for at in range(0, len(request_), 4_096))
    assert b"".join(map(echo.send, pieces)).startswith(b"HTTP/1.1 400")
