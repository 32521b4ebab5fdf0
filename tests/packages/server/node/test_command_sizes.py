"""The data of every command counts toward the limits on batches and gateway memory."""

import pytest
from msgspec.structs import fields, replace

from raftd.common.limits import MAX_FRAME_BYTES, Limits
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.node.gateway.ordered_channel import count_put_bytes, size_of
from tests.packages.server.node.harness import Client, follower, started

JOB = o.NewJob(0, 0, 60_000, bytes(65_000))
SCHEDULE = o.SetSchedule("daily", o.Plan("mail", JOB))
POLICIES = [PolicyChange("t" * 200, Policy())] * 20
TEXT = "x" * 200
#: A value with `TEXT` for each field of a put whose size can vary.
TEXT_OPTIONS = {
    "jobs": [o.NewJob(0, 0, 0, TEXT.encode())],
    "key": TEXT,
    "unique": o.Unique(TEXT),
    "copy_to": (TEXT,),
    "headers": (("", TEXT),),
    "group": TEXT,
    "link_keys": o.LinkKeys("", (TEXT,)),
    "traits": (TEXT.encode(),),
}


def put_unique_jobs(cluster, count):
    client = Client(cluster, follower(cluster))
    for number in range(count):
        client.submit(c.PutUnique(client.session.number, "mail", JOB, o.Unique(str(number))))
    cluster.run(5_000, lambda: len(client.results) == count)
    return [type(reply) for reply in client.results]


@pytest.mark.parametrize(
    "command",
    [
        c.PutUnique(1, "mail", JOB, o.Unique("key")),
        c.ChangeSchedule(1, SCHEDULE),
        c.SetPolicies(1, POLICIES),
        c.SessionRequest(1, 1, 0, [], SCHEDULE),
        c.SessionRequest(1, 1, 0, [], o.SetPolicies(POLICIES)),
        c.SessionRequest(1, 1, 0, [], o.Delete([(1, 1)], bytes(4_000))),
    ],
)
def test_size_includes_the_data_of_the_command(command):
    assert size_of(command) > 4_000


def test_every_text_of_a_put_is_counted():
    put = o.Put("mail", [])
    # Numbers and flags have a fixed size. A tube name and a fingerprint are short.
    sized = {field.name for field in fields(put) if not isinstance(field.default, int)}
    assert sized - {"is_follow_up", "is_pinned", "tube", "fingerprint"} == TEXT_OPTIONS.keys()
    for name, value in TEXT_OPTIONS.items():
        assert count_put_bytes(replace(put, **{name: value})) == len(TEXT), name


@pytest.mark.extended
def test_unique_jobs_that_exceed_a_frame_are_split_into_batches():
    count = MAX_FRAME_BYTES // len(JOB.body) + 10
    assert put_unique_jobs(started(), count) == [r.InsertedMany] * count


def test_unique_jobs_are_rejected_when_the_gateway_is_full():
    cluster = started(limits=Limits(gateway_bytes=100_000))
    assert put_unique_jobs(cluster, 3) == [r.InsertedMany, r.InsertedMany, r.OutOfMemory]
