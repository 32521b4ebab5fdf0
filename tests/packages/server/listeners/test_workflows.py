"""Groups, parents, successors and replacing on the client listener."""

import pytest
from msgspec.structs import replace

from raftd.common.limits import MAX_HEADERS_LENGTH
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.search import Search
from raftd.protocol.wire import client as w
from raftd.server.listeners.native import workflows
from tests.packages.server.listeners.harness import Client, Listeners, put

RESERVE = o.Reserve(["mail"], 1, 0)


def connect(listeners=None, node=1, **policy):
    client = Client((listeners or Listeners()).client(node), level=FEATURE_LEVEL)
    client.submit(o.SetPolicies([PolicyChange("mail", Policy(**policy))]), ms=200)
    return client


def read(client, request):
    ((_, reply),) = client.send(request)
    return reply


def test_groups_are_listed_by_size_with_what_blocks_them():
    client = connect(is_ordered=True, holds_on_dead=True)
    sizes = {"held": 2, "retry": 3, "reserved": 4}
    client.submit(*(replace(put(*[b"x"] * size), group=name) for name, size in sizes.items()))
    client.submit(o.Reserve(["mail"], 3, 0), o.Bury([(1, 0)]), o.Fail([(3, 0)], 60_000))
    assert read(client, w.GroupsRequest(99, "mail")).groups == [
        w.GroupInfo("reserved", 4, 0, 3, 1, "reserved", 6),
        w.GroupInfo("retry", 3, 0, 2, 0, "retry", 3),
        w.GroupInfo("held", 2, 0, 1, 0, "held", 1),
    ]
    assert read(client, w.GroupsRequest(99, "missing")) == w.GroupsFound([], 0)
    (tube,) = read(client, w.TubeRequest(99, "mail")).tubes
    assert (tube.ready, tube.blocked, tube.groups) == (0, 6, 3)
    found = read(client, w.FindRequest(99, Search("mail", "ready", group="held"))).jobs
    assert [(job.id, job.state, job.waits_for) for job in found] == [(2, "ready", "group")]


def test_a_listing_marks_the_jobs_that_exceed_the_concurrency_of_their_group():
    client = connect(group_concurrency=3)
    client.submit(replace(put(*[b"x"] * 5), group="g"), RESERVE)
    client.submit(o.Put("mail", [o.NewJob(0, 0, 60_000, b"urgent")], group="g"))
    found = read(client, w.FindRequest(99, Search("mail", "ready"))).jobs
    assert [job.id for job in found if job.waits_for == "group"] == [3, 4, 5]
    assert read(client, w.TubeRequest(99, "mail")).tubes[0].blocked == 3


def test_a_parent_shows_its_progress_and_the_results_of_its_children(monkeypatch):
    monkeypatch.setattr(workflows, "MAX_CHILDREN_SCANNED", 2)
    client = connect(retain_ms=60_000)
    parent = replace(put(b"x", tube="parents"), open_ms=60_000)
    client.submit(parent, replace(put(b"a", b"b", b"c"), parent=1), o.CloseParents([1]))
    client.submit(RESERVE, o.Delete([(2, 0)], b"result"))
    job = read(client, w.JobRequest(99, 1)).job
    assert (job.state, job.waits_for, job.left_ms) == ("delayed", "children", 0)
    assert job.children == r.Children(False, 3, 2, 0, done=1)
    page = read(client, w.ChildResultsRequest(99, 1))
    assert ([child.result for child in page.results], page.is_done) == ([b"result"], False)
    assert read(client, w.ChildResultsRequest(99, 1, page.after)) == w.ChildResults([], 3, True)
    assert read(client, w.ChildResultsRequest(99, 3)).results is None


def test_a_dead_child_shows_its_parent():
    client = connect(max_attempts=1)
    parent = replace(put(b"x", tube="parents"), open_ms=60_000)
    client.submit(parent, replace(put(b"a"), parent=1), RESERVE, o.Fail([(2, 0)]))
    found = read(client, w.FindRequest(99, Search("mail", "dead", parent=1))).jobs
    assert [(job.id, job.parent) for job in found] == [(2, 1)]


def test_a_job_is_found_by_its_unique_key():
    client, key = connect(), o.Unique("key", replaces=True)
    client.submit(replace(put(b"old"), unique=key), RESERVE, replace(put(b"new"), unique=key))
    job = read(client, w.UniqueRequest(99, "mail", "key")).job
    assert (job.id, job.body, job.unique, job.waits_for) == (2, b"new", "key", "predecessor")
    assert read(client, w.UniqueRequest(99, "mail", "other")).job is None


def test_a_step_is_applied_once_despite_a_failover():
    listeners = Listeners(3)
    leader = listeners.cluster.leader
    client = connect(listeners, leader % 3 + 1)
    client.submit(put(b"first"), RESERVE, ms=200)
    client.submit(o.DeleteAndPut((1, 0), [put(b"second")]), ms=0)
    listeners.cluster.crash(leader)
    assert [reply for _, reply in client.wait(3_000)] == [r.InsertedMany(2, 1, False)]
    assert list(listeners.cluster[leader % 3 + 1].machine.jobs) == [2]


@pytest.mark.parametrize(
    "options",
    [
        {"jobs": [o.NewJob(0, 1, 60_000, b"")]},
        {"unique": o.Unique("key")},
        {"parent": 1},
        {"open_ms": 1},
    ],
)
def test_a_buried_job_cannot_wait_or_be_unique(options):
    ((_, reply),) = connect().submit(replace(put(b"x"), is_buried=True, **options))
    assert "a buried job cannot have" in reply.text


def test_the_headers_of_successors_count_toward_the_size_of_a_step():
    client = connect()
    successor = replace(put(b"x"), headers=(("n", "v" * (MAX_HEADERS_LENGTH - 1)),))
    ((_, reply),) = client.submit(o.DeleteAndPut((1, 0), [successor] * 300))
    assert "the total size must be at most" in reply.text
