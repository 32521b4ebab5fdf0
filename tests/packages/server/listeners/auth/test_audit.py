"""The audit log distinguishes requests that the cluster has refused."""

import json

import pytest

from raftd.protocol.wire import client as w
from raftd.raft.admin_results import AdminOutcome
from tests.packages.server.listeners.harness import Listeners, decode_responses, make_users

TOKEN = "raftd-root-token"


@pytest.fixture
def listeners():
    listeners = Listeners()
    make_users(listeners, TOKEN)
    return listeners


def find_member_changes(listeners) -> list[str]:
    """Return changes of members in the audit log, the oldest first."""
    status, body = listeners.http().request("GET", "/v1/audit", TOKEN)
    assert status == 200
    records = json.loads(body)["records"][::-1]
    return [f"{one['what']} {one['to']}" for one in records if "member" in one["what"]]


def test_refused_http_request_is_recorded_as_refused(listeners):
    member = {"node": 1, "host": "a", "peer": 1}
    assert listeners.http().request("POST", "/v1/cluster/members", TOKEN, member)[0] == 409
    assert find_member_changes(listeners) == ["add-member node 1", "add-member-refused node 1"]
    member["node"] = 2
    assert listeners.http().request("POST", "/v1/cluster/members", TOKEN, member)[0] == 200
    assert find_member_changes(listeners)[2:] == ["add-member node 2"]


def test_refused_request_of_client_protocol_is_recorded_as_refused(listeners):
    client = listeners.client()
    client.send(w.encode_hello(w.SessionHello("", b"", user_token=TOKEN)))
    (reply,) = decode_responses(client.send(w.encode_request(w.RemoveMemberRequest(7, 9)), 200))
    assert (reply.id, reply.reply.outcome) == (7, AdminOutcome.NOT_MEMBER)
    assert find_member_changes(listeners) == [
        "remove-member node 9",
        "remove-member-refused node 9",
    ]


@pytest.mark.parametrize("verb", ["delete", "cancel"])
def test_removal_over_http_is_recorded_with_its_user_and_count(listeners, verb):
    def request(*arguments):
        return json.loads(listeners.http().request(*arguments[:2], TOKEN, *arguments[2:])[1])

    for _ in range(3):
        request("POST", "/v1/tubes/mail/jobs", {"body": "x"})
    request("POST", f"/v1/jobs/{verb}", {"ids": [1, 2, 3]})
    record = request("GET", "/v1/audit")["records"][0]
    assert (record["user"], record["what"], record["to"]) == ("root", f"{verb}-jobs", "mail")
    assert record["jobs"] == 3
