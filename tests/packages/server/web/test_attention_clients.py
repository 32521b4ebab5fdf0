"""Refused puts and expiring certificates in the list of concerns, on simulated nodes."""

import msgspec
import pytest

from raftd.common.passwords import hash_token
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import Grant, Login, Right
from raftd.protocol.wire import client as w
from raftd.protocol.wire.peer import ExpiringCertificate
from raftd.server.listeners.attention.rules import ONGOING_S, check_clients
from raftd.server.listeners.auth.read_permissions import Permissions
from raftd.server.listeners.auth.refusals import find_remedy
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.stats import own_status
from tests.packages.server.listeners.harness import Listeners, change_access, make_users
from tests.packages.server.web.pages import Page, newest

pytestmark = pytest.mark.usefixtures("ignore_real_time")

ROOT, SHOP, MONITOR = "raftd-of-root", "raftd-of-shop", "raftd-of-monitor"
JOB = o.NewJob(1, 0, 60_000, b"x")


@pytest.fixture
def listeners() -> Listeners:
    made = Listeners(1)
    make_users(made, ROOT)
    for name, token, tubes in (("shop", SHOP, "mail"), ("monitor", MONITOR, "*")):
        user = g.AddUser(name), g.AddToken(name, "t", hash_token(token))
        change_access(made, ROOT, *user, g.AddGrant(name, Grant(Right.READ, tubes)))
    return made


def examine(listeners, token=ROOT, **changes):
    node = listeners.cluster[1]
    status = msgspec.structs.replace(own_status(node, ServerContext(), ""), **changes)
    return list(check_clients(status, Permissions(node, Login("token", "", hash_token(token)))))


def put_lines(listeners):
    line, put = listeners.line(), b"put 0 0 9 1\r\nx\r\n"
    for data in (f"auth shop {SHOP}\r\n".encode(), b"use mail\r\n", put, put * 5):
        line.send(data, 100)


def put_over_http(listeners):
    http = listeners.http()
    for jobs in ({"body": "x"}, [{"body": "x"}] * 5):
        assert http.request("POST", "/v1/tubes/mail/jobs", SHOP, jobs)[0] == 403


def put_in_a_session(listeners):
    client = listeners.client()
    client.send(w.encode_hello(w.SessionHello("sim", bytes(16), user_token=SHOP)), 200)
    client.send(w.encode_request(w.OperationRequest(1, 0, [], o.Put("mail", [JOB] * 6))), 200)


@pytest.mark.parametrize("put", [put_lines, put_over_http, put_in_a_session])
def test_refused_puts_are_reported_until_the_right_is_granted(listeners, put):
    put(listeners)
    (found,) = examine(listeners)
    assert (found.kind, found.level, found.jobs) == ("refused", "critical", 6)
    assert found.advice == "To allow such puts, run `raftd grant shop put mail`."
    change_access(listeners, ROOT, g.AddGrant("shop", Grant(Right.PUT, "mail")))
    assert examine(listeners) == []


def test_refusals_that_have_stopped_are_a_warning_for_an_hour(listeners, monkeypatch):
    put_lines(listeners)
    now_ms = Permissions(listeners.cluster[1], None).now_ms
    for seconds, levels in ((ONGOING_S, ["warning"]), (3_600, [])):
        monkeypatch.setattr(Permissions, "now_ms", now_ms + seconds * 1000)
        assert [symptom.level for symptom in examine(listeners)] == levels


def test_only_operators_see_the_names_of_users(listeners):
    put_lines(listeners)
    page = Page(listeners.cluster, 1)
    status = msgspec.structs.replace(
        own_status(page.node, ServerContext(), ""),
        expiring_certificates=(ExpiringCertificate("shop", 200_000),),
    )
    page.node.statuses.get_local_status = lambda: status
    for token, count in ((ROOT, 2), (MONITOR, 2), (SHOP, 0)):
        stream = page.open("/summary?attention=true", login=Login("token", "", hash_token(token)))
        listeners.cluster.run(2_200)
        summary = newest(stream)
        concerns = summary["attention"]["concerns"]
        assert sum(len(concern["symptoms"]) for concern in concerns) == count
        assert ("shop" in str(summary)) == (token == ROOT)


@pytest.mark.parametrize(
    ("name", "left_s", "text"),
    [
        ("shop", 200_000, "The certificate “shop” of a connected client expires in 2 days."),
        ("", -600, "The certificate of a connected client expired 10 min ago."),
        (None, 7_200, "A certificate or revocation list of the node expires in 2 h."),
    ],
)
def test_expiring_certificate_is_a_warning(listeners, name, left_s, text):
    (found,) = examine(listeners, expiring_certificates=(ExpiringCertificate(name, left_s),))
    assert (found.level, found.text) == ("warning", text)


def test_remedy_removes_the_denial_and_adds_the_missing_grant(listeners):
    grants = Grant(Right.PUT, "mail"), Grant(Right.PUT, "m*", is_denied=True)
    change_access(listeners, ROOT, *(g.AddGrant("shop", grant) for grant in grants))
    user, revoke = listeners.cluster[1].machine.access.users["shop"], "raftd revoke shop put 'm*'"
    assert find_remedy(user, Right.PUT, ["mail"]) == f"{revoke} --deny"
    remedy = f"{revoke} --deny && raftd grant shop put map"
    assert find_remedy(user, Right.PUT, ["mail", "map"]) == remedy
