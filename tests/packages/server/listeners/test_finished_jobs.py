"""The history of tubes over HTTP and the client protocol, with users."""

import json

import pytest

from raftd.common.passwords import hash_token
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.search import Search
from raftd.protocol.wire import client as w
from tests.packages.server.listeners.harness import (
    Listeners,
    change_access,
    decode_responses,
    make_users,
)

ROOT, ANN = "raftd-of-root", "raftd-of-ann"
POLICY = {"history": True, "retain_s": 60, "dead_ttl_s": 5}


@pytest.fixture
def listeners():
    """Job 1 in `mail` is done, and job 2 is cancelled. The user ann can only read `other`."""
    made = Listeners(1)
    make_users(made, ROOT)
    grant = g.AddGrant("ann", g.Grant(g.Right.READ, "other"))
    change_access(made, ROOT, g.AddUser("ann"), g.AddToken("ann", "first", hash_token(ANN)), grant)
    call(made, "PUT", "tubes/mail/policy", POLICY)
    call(made, "POST", "tubes/mail/jobs", {"body": "first", "unique": {"key": "order-7"}})
    call(made, "POST", "tubes/mail/jobs", {"body": "x" * 5_000})
    (job,) = call(made, "POST", "reserve", {"tubes": ["mail"]})["jobs"]
    call(made, "DELETE", f"jobs/1?token={job['token']}", {"result": "sent"})
    call(made, "POST", "jobs/2/cancel")
    return made


def call(listeners, method, path, body=None):
    status, text = listeners.http().request(method, f"/v1/{path}", ROOT, body)
    assert status < 300, text
    return text and json.loads(text)


def ask(listeners, request, token=ROOT, level=FEATURE_LEVEL):
    client = listeners.client()
    session = b"%16d" % listeners.cluster[1].machine.applied_index
    client.send(w.encode_hello(w.SessionHello("sim", session, "", token, level=level)), 200)
    (response,) = decode_responses(client.send(w.encode_request(request), 200))
    return response.reply


@pytest.mark.parametrize("path", ["jobs/1?", "tubes/mail/unique?key=order-7&"])
def test_lookup_finds_a_finished_job_only_on_request(listeners, path):
    job = call(listeners, "GET", f"{path}history=true")
    assert (job["state"], job["outcome"]) == ("finished", "done")
    assert (job["body"], job["result"]) == ("first", "sent")
    assert job["created_at"] < job["started_at"] < job["finished_at"]
    assert listeners.http().request("GET", f"/v1/{path}history=false", ROOT)[0] == 404


def test_search_lists_records_only_with_an_outcome(listeners):
    jobs = call(listeners, "GET", "tubes/mail/search?outcome=any&newest_first=true")["jobs"]
    found = [(job["id"], job["outcome"], job.get("is_body_cut")) for job in jobs]
    assert found == [(2, "cancelled", True), (1, "done", None)]
    assert call(listeners, "GET", "tubes/mail/search")["jobs"] == []


def test_records_are_hidden_from_a_user_who_cannot_read_their_tube(listeners):
    http = listeners.http()
    for path, status in (
        ("jobs/1?history=true", 404),
        ("tubes/mail/unique?key=order-7&history=true", 403),
        ("tubes/mail/search?outcome=any", 403),
    ):
        assert http.request("GET", f"/v1/{path}", ANN)[0] == status
    for request in w.JobRequest(1, 1, True), w.UniqueRequest(1, "mail", "order-7", True):
        assert ask(listeners, request).job.body == b"first"
    assert ask(listeners, w.JobRequest(1, 1, True), ANN) == w.JobFound(None)
    search = w.FindRequest(1, Search("mail", outcome="any"))
    for request in search, w.UniqueRequest(1, "mail", "order-7", True):
        assert ask(listeners, request, ANN).text.startswith("not authorized")


@pytest.mark.parametrize(
    ("level", "retain_ms", "kept"),
    [(11, 1_000, (True, 5_000)), (11, 0, (False, 5_000)), (12, 1_000, (False, 0))],
)
def test_client_changes_only_the_fields_of_a_policy_that_it_knows(
    listeners, level, retain_ms, kept
):
    change = operations.SetPolicies([PolicyChange("mail", Policy(3, retain_ms=retain_ms))])
    assert type(ask(listeners, w.OperationRequest(1, 0, [], change), level=level)) is r.PoliciesSet
    policy = listeners.cluster[1].machine.policies.tubes["mail"].policy
    assert (policy.max_attempts, policy.has_history, policy.dead_ttl_ms) == (3, *kept)
