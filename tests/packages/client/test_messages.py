"""Test the errors for invalid documents and for slow handshakes."""

import math
import socket
from contextlib import suppress
from datetime import datetime
from random import Random

import pytest

from raftd.client import Backoff, PolicyDocument, Refused, Retry, ScheduleDocument
from raftd.client.calls import schedules, tubes
from raftd.client.core.connection import Link
from raftd.common.errors import NodeUnreachable
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.wire.client import SessionHello

pytestmark = pytest.mark.slow

#: No field accepts these values, except the JSON body of a schedule.
WRONG = [-1, math.nan, math.inf, 10**400, ["block"], {"block": 1}, {1: 2}, object()]
#: Some fields accept these values.
UNUSUAL_VALUES = ["block", "Hold", "", "\ud800", b"\xff", 0, 0.5, True, None, [], {}, datetime.max]


def set_policy(kind, fields):
    return tubes.set_policies({"mail": kind(**{"ordered": True} | fields)}, {})


def set_backoff(kind, fields):
    policy = {"backoff": kind(**{"initial_s": 1} | fields)}
    return set_policy(dict if kind is dict else PolicyDocument, policy)


def set_schedule(kind, fields):
    timing = {} if fields.keys() & {"cron", "every_s", "at"} else {"cron": "* * * * *"}
    return schedules.set_schedule("nightly", kind(**{"tube": "mail"} | timing | fields), None)


@pytest.mark.extended
@pytest.mark.parametrize("is_mapping", [True, False], ids=["mapping", "instance"])
@pytest.mark.parametrize(
    ("document", "create_call"),
    [(PolicyDocument, set_policy), (Backoff, set_backoff), (ScheduleDocument, set_schedule)],
)
def test_wrong_value_of_any_field_is_rejected(document, create_call, is_mapping):
    kind = dict if is_mapping else document
    for name in document.__struct_fields__:
        for value in WRONG if name != "json" else [object()]:
            with pytest.raises(Refused, match=name):
                create_call(kind, {name: value})
        for value in UNUSUAL_VALUES:
            with suppress(Refused):  # any other exception fails the test
                create_call(kind, {name: value})


@pytest.mark.parametrize("kind", [dict, PolicyDocument])
def test_error_lists_the_choices(kind):
    with pytest.raises(Refused, match=r"on_dead: .*'Hold'; expected continue or hold"):
        set_policy(kind, {"on_dead": "Hold"})


def test_instance_can_have_zeros_whole_floats_and_a_local_time():
    lenient = set_policy(PolicyDocument, {"max_attempts": 3.0, "ttl_s": 0, "dead_letter": ""})
    assert lenient.operation == set_policy(dict, {"max_attempts": 3}).operation
    local = datetime(2100, 1, 1)
    assert (
        set_schedule(ScheduleDocument, {"at": local}).operation
        == set_schedule(dict, {"at": local.astimezone()}).operation
    )


def test_timeout_of_a_handshake_names_the_password_check(tmp_path):
    (tmp_path / "password").write_text("secret")
    credentials = CredentialFiles(user="ann", password_file=str(tmp_path / "password"))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        with pytest.raises(NodeUnreachable, match="too busy to check the password"):
            AdminConnection(silent.getsockname(), 0.2, credentials=credentials)
    link = Link([("node", 1)], Random(0), Retry())
    link.connected(0, SessionHello("", b"", "", *credentials.read()))
    assert not all(link.tick(tenths / 10) for tenths in range(60))
    assert "too busy to check the password" in link.problem
