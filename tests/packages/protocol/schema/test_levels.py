"""Feature levels of structs and fields."""

import pytest
from msgspec import msgpack

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.levels import downgrade, required_level
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs.snapshot.write import dump
from tests.packages.server.jobs.harness import Policies


@pytest.mark.parametrize(
    ("value", "level"),
    [
        (o.Put("mail", []), 0),
        (o.Put("mail", [], unique=o.Unique("key")), 4),
        (o.Put("mail", [], unique=o.Unique("key"), ttl_ms=1), 7),
        (o.Delete([], b"result"), 4),
        (o.Fail([], default_backoff=True), 0),
        (o.DeadLetter([]), 7),
        (c.Perform(1, o.Touch([])), 7),
        (c.SetPolicies(1, [PolicyChange("mail", Policy(max_jobs=1))]), 4),
        (o.SetPolicies([PolicyChange("a", None), PolicyChange("b", Policy(expires_ms=1))]), 7),
    ],
)
def test_required_level(value, level):
    assert required_level(value) == level


@pytest.mark.parametrize(
    ("operation", "known"),
    [
        (o.StartJobs([(1, 2)], stop_ms=5), o.StartJobs([(1, 2)])),
        (o.Put("mail", [], "key", is_key_chosen=True), o.Put("mail", [], "key")),
    ],
)
def test_entry_has_no_optional_field_that_only_newer_nodes_would_apply(operation, known):
    batch = c.Batch(1, 1, 1, [c.SessionRequest(1, 2, 1, [], operation)])
    for level, expected in (12, known), (13, operation):
        (command,) = c.decode_payload(c.encode_payload(downgrade(batch, level))).commands
        assert command.what == expected


@pytest.mark.parametrize(("level", "name", "expires_ms"), [(6, "", 0), (7, "worker", 5)])
def test_downgrade_removes_only_newer_fields(level, name, expires_ms):
    def batch(name, expires_ms):
        change = o.SetPolicies([PolicyChange("mail", Policy(3, expires_ms=expires_ms), 2)])
        return c.Batch(1, 1, 1, [c.Attach(1, b"t", name), c.SessionRequest(1, 2, 1, [], change)])

    data = c.encode_payload(downgrade(batch("worker", 5), level))
    assert c.decode_payload(data) == batch(name, expires_ms)


def test_a_snapshot_at_level_6_has_the_released_format():
    queue = Policies(mail=Policy(max_jobs=1))
    queue.machine.level = 6
    pieces = {tag: fields for tag, *fields in map(msgpack.decode, dump(queue.machine))}
    client, ((_, _, policy, _, _),) = pieces[18], pieces[24][-1]
    assert (len(client), len(policy)) == (6, 16)
