"""Names of tubes that a user cannot read are omitted from other tubes and jobs."""

import json
from typing import Any

import pytest

from raftd.common.passwords import hash_token
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.operations import Selection
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.users import Grant, Right
from raftd.protocol.wire import client as w
from tests.packages.server.listeners.harness import (
    Listener,
    Listeners,
    change_access,
    decode_responses,
    get,
    make_users,
)

ROOT, ANN = "raftd-of-root", "raftd-of-ann"


@pytest.fixture
def listeners() -> Listeners:
    """A cluster with a dead job in `mail`.

    Job 1 has died in `secret` and is now in `mail`, whose dead letter tube is `secret.dead`. The
    user ann can only read and manage `mail`.
    """
    made = Listeners(1)
    make_users(made, ROOT)
    rights = [g.AddGrant("ann", Grant(right, "mail")) for right in (Right.READ, Right.MANAGE)]
    token = g.AddToken("ann", "first", hash_token(ANN))
    change_access(made, ROOT, g.AddUser("ann"), token, *rights)
    http = made.http()
    for tube, policy in (
        ("mail", {"max_attempts": 3, "dead_letter": "secret.dead"}),
        ("secret", {"ttl_s": 1, "on_expire": "dead_letter", "dead_letter": "mail"}),
    ):
        status, text = http.request("PUT", f"/v1/tubes/{tube}/policy", ROOT, policy)
        assert status == 200, text
    assert http.request("POST", "/v1/tubes/secret/jobs", ROOT, {"body": "x"})[0] == 201
    made.cluster.run(3_000)
    return made


@pytest.mark.parametrize(
    "path",
    [
        "/v1/jobs/1",
        "/v1/jobs/1/history",
        "/v1/tubes/mail/jobs?state=ready",
        "/v1/tubes/mail/next",
        "/v1/policies",
        "/v1/tubes/mail/policy",
    ],
)
def test_hidden_names_are_omitted_over_http(listeners, path):
    http = listeners.http()
    status, text = http.request("GET", path, ROOT)
    assert (status, "secret" in text) == (200, True)
    status, text = http.request("GET", path, ANN)
    assert (status, "secret" in text) == (200, False)


def test_hidden_names_are_omitted_from_events(listeners):
    http = listeners.http()
    for token, is_hidden in ((ROOT, False), (ANN, True)):
        stream = http.connect()
        text = stream.send(get("/events?last_event_id=1.1", token), 500).decode()
        assert ('"tube":"mail"' in text, "secret" in text) == (True, not is_hidden)


def connect(listeners: Listeners, token: str) -> Listener:
    client = listeners.client()
    client.send(w.encode_hello(w.SessionHello("sim", token.encode().ljust(16), "", token)), 200)
    return client


def send_request(client: Listener, request: Any) -> Any:
    (response,) = decode_responses(client.send(w.encode_request(request), 200))
    return response.reply


@pytest.mark.parametrize(
    "request_",
    [
        w.JobRequest(1, 1),
        w.NextRequest(1, "mail", "ready"),
        w.PoliciesRequest(1, "mail"),
        w.PoliciesRequest(1),
    ],
)
def test_hidden_names_are_omitted_by_client_protocol(listeners, request_):
    assert "secret" in repr(send_request(connect(listeners, ROOT), request_))
    reply = send_request(connect(listeners, ANN), request_)
    assert "mail" in repr(reply)
    assert "secret" not in repr(reply)


def test_hidden_names_cannot_be_guessed_by_counting(listeners):
    http = listeners.http()
    for token, count in ((ROOT, 1), (ANN, 0)):
        selection = Selection("mail", "", "secret", 0, 0, 0)
        assert send_request(connect(listeners, token), w.CountRequest(1, selection)).count == count
        text = http.request("GET", "/v1/tubes/mail/dead?origin=secret", token)[1]
        assert f'"count":{count},' in text
        assert '"count":1,' in http.request("GET", "/v1/tubes/mail/dead", token)[1]


def test_hidden_names_cannot_be_guessed_by_replaying(listeners):
    http, replay = listeners.http(), {"origin": "secret", "action": "kick"}
    operation = operations.Replay(Selection("mail", "", "secret"), "kick")
    for token, skipped in ((ANN, 0), (ROOT, 1)):
        text = http.request("POST", "/v1/tubes/mail/replay", token, replay)[1]
        assert f'"skipped":{skipped},' in text
        reply = send_request(connect(listeners, token), w.OperationRequest(1, 0, [], operation))
        assert (type(reply), reply.skipped) == (r.Replayed, skipped)


def test_pattern_neither_finds_nor_erases_jobs_in_hidden_tubes(listeners):
    http, tenant = listeners.http(), {"headers": {"tenant": "17"}}
    for tube in "mail", "mail.secret":
        assert (
            http.request("POST", f"/v1/tubes/{tube}/jobs", ROOT, {"body": "x", **tenant})[0] == 201
        )

    def find(token):
        reply = json.loads(http.request("GET", "/v1/tubes/m*/search?header=tenant=17", token)[1])
        return [job["tube"] for job in reply["jobs"]]

    def erase(pattern, token, **body):
        steps = [{"after": 0, "more": True}]
        while steps[-1]["more"]:
            request = body | {"after": steps[-1]["after"]}
            steps.append(
                json.loads(http.request("POST", f"/v1/tubes/{pattern}/erase", token, request)[1])
            )
        return steps[-1]["done"], steps[-1]["denied"]

    assert (find(ANN), find(ROOT)) == (["mail"], ["mail", "mail.secret"])
    assert "secret" not in http.request("GET", "/v1/tubes/*/errors", ANN)[1]
    assert http.request("POST", "/v1/tubes/mail.*/erase", ANN, tenant)[0] == 403
    assert erase("m*", ANN, ids=[3]) == (0, True)
    assert erase("m*", ANN, **tenant) == (1, True)
    assert find(ROOT) == ["mail.secret"]
    assert erase("m*", ROOT, **tenant) == (1, False)


def dead_letter(listeners: Listeners) -> str:
    policy = listeners.cluster[1].machine.policies.tubes["mail"].policy
    assert policy is not None
    return policy.dead_letter


def test_policy_change_keeps_hidden_dead_letter_tube(listeners):
    """The change requires permission to put jobs into the hidden tube."""
    http, client = listeners.http(), connect(listeners, ANN)
    change = operations.SetPolicies([PolicyChange("mail", Policy(max_attempts=4))])
    assert http.request("PUT", "/v1/tubes/mail/policy", ANN, {"max_attempts": 4})[0] == 403
    assert isinstance(send_request(client, w.OperationRequest(1, 0, [], change)), r.NotAuthorized)
    change_access(listeners, ROOT, g.AddGrant("ann", Grant(Right.PUT, "secret.dead")))
    status, text = http.request("PUT", "/v1/tubes/mail/policy", ANN, {"max_attempts": 4})
    assert (status, "secret" in text, dead_letter(listeners)) == (200, False, "secret.dead")
    assert isinstance(send_request(client, w.OperationRequest(2, 0, [], change)), r.PoliciesSet)
    assert dead_letter(listeners) == "secret.dead"
    assert http.request("PUT", "/v1/tubes/mail/policy", ROOT, {"max_attempts": 4})[0] == 200
    assert dead_letter(listeners) == ""


def test_listeners_reply_consistently_if_another_user_has_reserved_job(listeners):
    change_access(listeners, ROOT, g.AddGrant("ann", Grant(Right.WORK, "jobs")))
    change_access(listeners, ROOT, g.AddGrant("ann", Grant(Right.READ, "jobs")))
    http, client, line = listeners.http(), connect(listeners, ANN), listeners.line()
    assert http.request("POST", "/v1/tubes/jobs/jobs", ROOT, {"body": "x"}) == (
        201,
        '{"ids":[2]}\n',
    )
    assert http.request("POST", "/v1/reserve", ROOT, {"tubes": ["jobs"]})[0] == 200
    assert line.send(f"auth ann {ANN}\r\n".encode(), 200) == b"AUTHORIZED\r\n"
    assert line.send(b"delete 2\r\n", 200) == b"NOT_FOUND\r\n"
    assert send_request(
        client, w.OperationRequest(1, 0, [], operations.Delete([(2, 0)]))
    ) == r.UnchangedJobs([2])
    status, text = http.request("DELETE", "/v1/jobs/2", ANN)
    assert (status, "#reserved" in text) == (409, True)
