"""Test how rejections, the status, the metrics and the log report a lack of space."""

from uuid import uuid4

import msgspec
import pytest
from msgspec.structs import replace

from raftd import client as api
from raftd.cli.cluster import status
from raftd.client.calls import schedules as schedule_calls
from raftd.client.calls.base import Call
from raftd.common.limits import Limits
from raftd.common.passwords import hash_token
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.wire import client as w
from tests.packages.protocol.wire.harness import STATUS
from tests.packages.server.jobs.capacity.harness import RESULTS, value
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.listeners.harness import Client, Listeners, change_access, make_users
from tests.packages.server.listeners.limited_nodes import (
    LIMIT,
    TOKEN,
    count_lines,
    fill,
    show_status,
    start,
)
from tests.packages.server.node.harness import started
from tests.packages.server.web.harness import PUT, Listener, scrape

SMALL_PUT = o.Put("mail", [JOB])


def connect(listeners, node=1, level=FEATURE_LEVEL, **hello):
    return Client(listeners.client(node), uuid4().bytes, level=level, **hello)


def connect_users(listeners, right):
    """Return the clients of an administrator, and of a user with only `right`."""
    make_users(listeners, TOKEN)
    token, grant = g.AddToken("ann", "t", hash_token("ann")), g.Grant(right, g.ALL_TUBES)
    change_access(listeners, TOKEN, g.AddUser("ann"), token, g.AddGrant("ann", grant))
    return connect(listeners, user_token=TOKEN), connect(listeners, user_token="ann")


def reject(client, *operations):
    """Return the exception that a Python client raises for the last operation."""
    reply = client.submit(*operations)
    with pytest.raises(api.TubeFull) as raised:
        Call(operations[-1], r.InsertedMany, str).parse(max(reply)[1])
    return raised.value


def reject_over_http(cluster, node=1):
    code, problem = Listener(cluster, node).request("POST", PUT, {"body": "x"})
    assert code == 503
    return problem["detail"]


def store_chord(client, name, count):
    tube = f"{RESULTS};chord-unlock-{name}"
    client.submit(*(value(f"value {number}", bytes(400), tube=tube) for number in range(count)))


# -- rejections --------------------------------------------------------------------------------


@pytest.mark.parametrize("key", ["", "passes the gateway"])
def test_rejection_names_the_node_whose_memory_is_full(key):
    listeners, _ = start(10 * LIMIT, 10 * LIMIT, LIMIT)
    fill(listeners.line())
    cause = "node 3 has reached its memory limit; delete jobs or raise max_memory_bytes"
    error = reject(connect(listeners), replace(SMALL_PUT, key=key))
    assert cause in str(error)
    assert type(error) is api.MemoryFull
    assert cause in reject_over_http(listeners.cluster)
    assert connect(listeners, level=9).submit(SMALL_PUT) == [(1, r.OutOfMemory())]


def test_rejection_names_lasting_keys_that_fill_the_memory():
    listeners, _ = start(LIMIT)
    client = connect(listeners)
    client.submit(o.SetPolicies([PolicyChange("mail", Policy(retain_ms=60_000))]))
    keys = (o.Unique(f"order {number}", is_lasting=True) for number in range(LIMIT // 1_000))
    client.submit(*(o.Put("mail", [JOB], unique=key) for key in keys))
    assert "lasting unique keys use over 25%" in str(reject(client, SMALL_PUT))


def test_client_below_level_10_receives_a_rejection_without_a_cause():
    """The decoder of such a client rejects a further field, even if it is nil."""
    listeners, _ = start(LIMIT)
    fill(listeners.line())
    request = w.encode_request(w.OperationRequest(1, 0, [], SMALL_PUT))
    data = connect(listeners, level=9).listener.send(request, 40)
    assert data.endswith(msgspec.msgpack.encode([16]))


def test_rejection_of_a_large_put_names_the_memory_before_it_is_low():
    listeners, _ = start(LIMIT)
    put = o.Put("mail", [JOB] * 160)
    assert "does not fit in the free memory of node 1" in str(reject(connect(listeners), put, put))


def test_rejection_names_the_nodes_whose_disks_are_low():
    cluster = started()
    for node in (2, 3):
        cluster.disks[node].limit_free_space(64 << 20)
    assert cluster.run(3_000, lambda: cluster[1].machine.is_disk_space_low)
    cluster.run(1_500)
    cause = "it is low on nodes 2, 3, even for an empty queue; free up or add disk space"
    error = reject(connect(Listeners(cluster=cluster)), SMALL_PUT)
    assert cause in str(error)
    assert type(error) is api.DiskFull
    assert cause in reject_over_http(cluster)


def test_rejection_keeps_its_cause_after_the_shortage_has_ended():
    cause = started()[1].explain_rejection(r.OutOfMemory("disk"))
    assert (cause.resource, cause.text[:34]) == ("disk", "too few nodes have free disk space")


def test_rejection_names_a_full_gateway():
    cluster = SimCluster(3, limits=Limits(gateway_bytes=500))
    cluster.start()
    assert cluster.run(5_000, lambda: cluster[2].machine.level == FEATURE_LEVEL)
    client, cause = connect(Listeners(cluster=cluster), 2), "buffer of node 2 for uncommitted"
    cluster.network.count_copies = lambda sender, to, message: 0
    assert cause in str(reject(client, o.Put("mail", [replace(JOB, body=bytes(600))]), SMALL_PUT))
    assert cause in reject_over_http(cluster, 2)


def test_rejected_run_of_a_schedule_names_the_memory():
    listeners, _ = start(LIMIT)
    http = Listener(listeners.cluster, 1)
    plan = {"tube": "mail", "every_s": 3_600, "body": "x"}
    assert http.request("PUT", "/v1/schedules/hourly", plan)[0] in (200, 201)
    fill(listeners.line())
    cause = "node 1 has reached its memory limit"
    assert cause in str(reject(connect(listeners), o.RunSchedule("hourly")))
    assert cause in http.request("POST", "/v1/schedules/hourly/run")[1]["detail"]
    assert connect(listeners, level=9).submit(o.RunSchedule("hourly")) == [(1, r.TubeFull())]


def test_full_queue_returns_the_job_that_has_a_unique_key():
    listeners, _ = start(LIMIT)
    client, machine = connect(listeners), listeners.cluster[1].machine
    put = replace(SMALL_PUT, unique=o.Unique("report"))
    ((_, first),) = client.submit(put)
    fill(listeners.line())
    assert client.submit(put)[0][1] == r.InsertedMany(first.first, 1, True)
    index = machine.applied_index
    for unique in (o.Unique("other"), o.Unique("report", replaces=True)):
        assert type(reject(client, replace(put, unique=unique))) is api.MemoryFull
    assert machine.applied_index == index


def test_schedule_is_rejected_like_a_put():
    listeners, _ = start(LIMIT)
    fill(listeners.line())
    call = schedule_calls.set_schedule("hourly", {"tube": "mail", "every_s": 3_600, "body": ""}, 0)
    assert type(reject(connect(listeners), call.operation)) is api.MemoryFull


def test_gateway_rejects_the_follow_up_of_a_user_who_may_not_work():
    listeners, _ = start(LIMIT)
    root, ann = connect_users(listeners, g.Right.PUT)
    root.submit(*[o.Put("mail", [JOB] * 10)] * 40)
    machine, follow_up = listeners.cluster[1].machine, replace(SMALL_PUT, is_follow_up=True)
    index = machine.applied_index
    assert "the user may not work" in str(reject(ann, follow_up))
    assert machine.applied_index == index
    assert type(root.submit(follow_up)[0][1]) is r.InsertedMany


# -- the status, the metrics and the log -------------------------------------------------------


def test_status_names_the_largest_tubes_and_sets_near_the_limit():
    listeners, _ = start(LIMIT)
    client = connect(listeners)
    store_chord(client, "small", 2)
    store_chord(client, "large", 20)
    client.submit(*(o.Put(f"tube-{count}", [JOB] * count) for count in range(1, 6)))
    client.submit(o.Put("videos", [replace(JOB, body=bytes(50_000))]))
    assert "largest" not in show_status(listeners)
    client.submit(o.Put("mail", [JOB] * 150))
    text = show_status(listeners)
    assert "tube mail: 150 jobs" in text
    assert f"tube videos: 1 job, {status.format_size(50_000)}" in text
    assert "tube-1" not in text
    assert 0 < text.index(f"set 'chord-unlock-large' in tube {RESULTS}: 20") < text.index("-small'")
    assert "disk limit" in text
    ((_, reply),) = client.send(w.SnapshotsRequest(1))
    (row,) = status.as_fields({("node", 1): status._with_failures(STATUS, reply)})
    first = {"tube": "mail", "set_name": "", "count": 150, "size_bytes": 150 * len(JOB.body)}
    assert row["status"]["largest"][0] == first


def test_status_omits_the_disk_limit_if_only_the_reserve_remains():
    listeners, _ = start(LIMIT)
    cluster = listeners.cluster
    connect(listeners).submit(SMALL_PUT)
    cluster.disks[1].limit_free_space(100 << 20)
    assert cluster.run(5_000, lambda: cluster[1].machine.space.disk_limit_bytes == 1)
    text = show_status(listeners)
    assert "tube mail: 1 job" in text
    assert "disk limit" not in text


def test_status_omits_the_tubes_that_the_user_may_not_read():
    listeners, _ = start(LIMIT)
    root, ann = connect_users(listeners, g.Right.OPERATE)
    store_chord(root, "large", 20)
    root.submit(*[o.Put("mail", [JOB] * 10)] * 40)
    shown = [client.send(w.SnapshotsRequest(1))[0][1].largest for client in (root, ann)]
    assert ({holder.tube for holder in shown[0]} >= {"mail", RESULTS}, shown[1]) == (True, ())


def test_sets_count_toward_the_limit_in_the_metrics():
    listeners, _ = start(LIMIT)
    node, client = listeners.cluster[1], connect(listeners)
    client.submit(value("task"))
    kept_bytes = scrape(node, "kept_bytes")
    store_chord(client, "large", 20)
    assert scrape(node, "kept_bytes") == kept_bytes
    assert scrape(node, "disk_limit_bytes")[""] == node.machine.space.disk_limit_bytes > 0


def test_dropped_set_is_logged_with_its_name_and_cause():
    listeners, log = start(LIMIT)
    store_chord(connect(listeners), "huge", 200)
    listeners.cluster.run(1_000)
    text = f"set 'chord-unlock-huge' in tube '{RESULTS}' are gone: the cluster has dropped them "
    assert count_lines(log, f"{text}for lack of memory") == 1
