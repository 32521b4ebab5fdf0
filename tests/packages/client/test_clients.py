"""Test all three clients with real nodes, including failures."""

import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

import pytest

from raftd.client import (
    Client,
    Conflict,
    KeyReused,
    LostReservation,
    NotFound,
    OutcomeUnknown,
    PolicyDocument,
    Refused,
    ScheduleDocument,
    TooLarge,
    TubeFull,
    Unreachable,
)
from raftd.client.calls import puts as put_calls
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.client.harness import url
from tests.packages.client.variants import VARIANTS

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=[1, 3], ids=["one node", "three nodes"])
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LocalCluster]:
    # A node alone ends sessions early. Three could take each other for failed on a busy machine.
    settings = {"session_timeout_ms": 1_000} if request.param == 1 else {}
    directory = tmp_path_factory.mktemp("clients")
    with LocalCluster(directory, request.param, **settings) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture(params=VARIANTS)
def make(request: pytest.FixtureRequest) -> Any:
    return VARIANTS[request.param]


@pytest.fixture
def queue(make: Any, cluster: LocalCluster) -> Iterator[Any]:
    with closing(make(url(cluster), timeout=20)) as queue:
        yield queue


def retry_until_reply(call: Any, seconds: float = 40) -> Any:
    """Repeat `call` while it times out, and return its result."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return call()
        except OutcomeUnknown, Unreachable:
            if time.monotonic() > deadline:
                raise


@pytest.fixture
def tube(request: pytest.FixtureRequest) -> str:
    """Return a separate tube for each test."""
    return f"t{abs(hash(request.node.nodeid)):x}"


def test_put_reserve_delete(queue, tube):
    id = queue.put(tube, "hello", priority=5, ttr=30)
    job = queue.reserve(tube, timeout=5)
    assert (job.id, job.tube, job.body, job.text, job.priority, job.ttr, job.attempts) == (
        id,
        tube,
        b"hello",
        "hello",
        5,
        30.0,
        0,
    )
    assert job.token > 0
    assert not job.lost
    job.delete()
    assert queue.peek(id) is None
    with pytest.raises(Refused, match="already finished"):
        job.delete()


@pytest.mark.extended
def test_reserve_timeout_does_not_raise(queue, tube):
    began = time.monotonic()
    assert queue.reserve(tube, timeout=0) is None
    assert queue.reserve(tube, timeout=0.3) is None
    assert time.monotonic() - began >= 0.3
    assert queue.reserve_many(tube, count=5, timeout=0) == []


def test_put_many_and_reserve_many(queue, tube):
    ids = queue.put_many(tube, [b"%d" % number for number in range(250)])
    assert len(ids) == 250
    jobs = queue.reserve_many(tube, count=100, timeout=0)
    assert [job.id for job in jobs] == ids[:100]
    for job in jobs[:3]:
        job.delete()
    assert queue.stats(tube).ready == 150
    assert (queue.stats(tube).reserved, queue.stats(tube).total_jobs) == (97, 250)


def test_put_many_names_its_limit_and_the_remedy(queue, tube):
    for count, copy_to in (1_002, []), (501, [f"{tube}-copy"]):
        with pytest.raises(Refused, match=r"1 and 1000, not 1002; .*split the jobs into several"):
            queue.put_many(tube, ["x"] * count, copy_to=copy_to)
    assert queue.stats(tube) is None


@pytest.mark.extended
def test_reserve_a_thousand_jobs(queue, tube):
    ids = queue.put_many(tube, ["x"] * 1_000)
    jobs = queue.reserve_many(tube, count=1_000, timeout=0)
    assert [job.id for job in jobs] == ids
    queue.delete(ids[-1], jobs[-1].token)
    assert (queue.stats(tube).ready, queue.stats(tube).reserved) == (0, 999)


def test_reserve_many_returns_if_a_full_batch_empties_the_tube(queue, tube):
    queue.put_many(tube, ["x"] * 100)
    queue.put(tube, "late", delay=5)
    assert len(queue.reserve_many(tube, count=200, timeout=0)) == 100


def test_unique_key_for_less_than_a_millisecond_expires(queue, tube):
    first, _ = queue.put_unique(tube, "a", "key", unique_for=0.0001)
    wait_for(lambda: queue.put_unique(tube, "b", "key")[0] != first, 10, "the key to expire")


@pytest.mark.extended
def test_size_limit_of_reserve_many(queue, tube):
    for _ in range(3):
        queue.put_many(tube, [bytes(9_000)] * 100)
    assert len(queue.reserve_many(tube, count=300, timeout=0)) == 200


def test_old_token_raises_lost_reservation(queue, tube):
    id = queue.put(tube, "a")
    job = queue.reserve(tube, timeout=5)
    job.release()
    for call in (queue.delete, queue.release, queue.bury):
        with pytest.raises(LostReservation, match="not reserved with token"):
            call(id, job.token)
        with pytest.raises(NotFound):  # as in earlier versions
            call(id, job.token)


def test_idempotency_key(queue, tube):
    first = queue.put(tube, "a", key=f"order {tube}")
    assert queue.put(tube, "a", key=f"order {tube}") == first
    with pytest.raises(KeyReused):
        queue.put(tube, "b", key=f"order {tube}")


def test_put_with_a_time_and_a_key_can_be_repeated(queue, tube, monkeypatch):
    run_at = datetime.now(UTC) + timedelta(hours=1)
    first = queue.put(tube, "a", run_at=run_at, key=tube)
    unique = queue.put_unique(tube, "b", "b", run_at=run_at, key=f"{tube} b")
    monkeypatch.setattr(put_calls, "time", lambda: time.time() + 10)
    assert queue.put(tube, "a", run_at=run_at, key=tube) == first
    assert queue.put_unique(tube, "b", "b", run_at=run_at, key=f"{tube} b").id == unique.id
    with pytest.raises(KeyReused):
        queue.put(tube, "a", run_at=run_at + timedelta(seconds=10), key=tube)


def test_read_fails_after_the_client_is_closed(make, cluster, tube):
    queue = make(url(cluster))
    queue.close()
    with pytest.raises(Unreachable, match="the client is closed"):
        queue.stats(tube)


def test_failures_count_and_releases_do_not(queue, tube):
    id = queue.put(tube, '{"n": 1}')
    job = queue.reserve(tube, timeout=5)
    assert job.json == {"n": 1}
    job.fail(ValueError("it broke"))
    job = queue.reserve(tube, timeout=5)
    assert job.attempts == 1
    assert queue.peek(id).error == "ValueError: it broke"
    job.release()
    job = queue.reserve(tube, timeout=5)
    assert job.attempts == 1
    job.snooze(60)
    assert queue.peek(id).state == "delayed"
    queue.kick_job(id)
    job = queue.reserve(tube, timeout=5)
    assert job.attempts == 1
    job.bury("no use")
    assert queue.peek_next(tube, "buried").id == id
    buried = queue.peek(id)
    assert (buried.error, buried.buried_for < 20) == ("no use", True)
    assert queue.kick(tube, 5) == 1
    assert queue.peek(id).buried_for is None
    queue.delete(id)
    with pytest.raises(NotFound):
        queue.delete(id)
    with pytest.raises(NotFound):
        queue.kick_job(id)


def test_invalid_arguments_are_rejected(queue, tube):
    for call in (
        lambda: queue.put("-bad", ""),
        lambda: queue.put(tube, "", delay=-1),
        lambda: queue.put(tube, "", priority=1 << 40),
        lambda: queue.reserve_many(tube, count=1_001, timeout=0),
        lambda: queue.kick(tube, 0),
        lambda: next(iter(queue.jobs(tube, prefetch=0))),
    ):
        with pytest.raises(Refused, match=r"must be|expected"):
            call()
    with pytest.raises(TooLarge):
        queue.put(tube, bytes(1_100_000))


def test_unambiguous_arguments_of_other_types_are_accepted(queue, tube):
    id = queue.put(tube, bytearray(b"a"))
    assert queue.peek(str(id)).text == "a"
    assert queue.reserve([f"{tube}1", tube], timeout=5).id == id
    queue.put_many(tube, (body for body in "bc"))
    assert len(queue.reserve_many((tube,), count="2", timeout=5)) == 2
    delayed = queue.put(tube, "d", delay=60)
    queue.delete(str(delayed))
    assert queue.peek(delayed) is None


def test_error_of_an_invalid_argument_names_it(queue, tube):
    for call, problem in (
        (lambda: queue.reserve("mail", 5), "tubes must be strings, not 5; did you mean timeout=5"),
        (lambda: next(iter(queue.jobs(None))), "tubes must be a string, not NoneType"),
        (lambda: queue.delete("seven"), "id must be an integer, not str 'seven'"),
        (lambda: queue.delete(7.5), "id must be an integer, not float"),
        (lambda: queue.release(7, None), "token must be an integer"),
        (lambda: queue.put_many(tube, "abc"), "bodies must be a list of bodies, not str 'abc'"),
        (lambda: queue.put_many(tube, {"a": 1}), "bodies must be a list of bodies, not dict"),
        (lambda: queue.put(tube, {"a": 1}), "body must be bytes or str, not dict"),
        (lambda: queue.put(tube, "a", priority="high"), "priority must be an integer"),
        (lambda: queue.put(tube, "a", key=[17]), "key must be a string, a number or a UUID"),
        (lambda: queue.put(17, "a"), "tube must be a string, not int 17"),
        (lambda: queue.put(tube, "a", ttr="5"), "invalid ttr '5'"),
        (lambda: queue.set_policies([tube]), "policies must be a mapping, not list"),
        (lambda: queue.set_policy(tube, {}, "new"), "version must be an integer"),
        (lambda: queue.count_dead(tube, error=5), "error must be a string, not int 5"),
        (lambda: queue.replay(tube), "selection must be a Selection object"),
    ):
        with pytest.raises(Refused, match=f"^{problem}"):
            call()
    assert queue.stats(tube) is None


def test_error_of_an_invalid_client_names_the_argument(make, cluster):
    with pytest.raises(ValueError, match=r"^url must be a string, not list"):
        make([url(cluster)])
    with pytest.raises(ValueError, match=r"^timeout must be a number of seconds, not '5'"):
        make(url(cluster), timeout="5")


def test_pause_and_tubes(queue, tube):
    queue.put(tube, "a")
    queue.pause(tube, 60)
    assert queue.reserve(tube, timeout=0) is None
    assert 50 < queue.stats(tube).pause_left <= 60
    queue.pause(tube, 0)
    with pytest.raises(NotFound):
        queue.pause(f"{tube}-none", 1)
    names = [stats.tube for stats in queue.tubes()]
    assert tube in names
    assert names == sorted(names)


def test_workers_lists_the_holder_of_a_job(queue, tube):
    id = queue.put(tube, "a")
    job = queue.reserve(tube)
    (worker,) = (worker for worker in queue.workers() if id in worker.jobs)
    assert (worker.name, worker.state, worker.reserved) == (queue.peek(id).worker, "connected", 1)
    job.delete()


def test_tube_policy(queue, tube):
    """A policy can be set and read, applies to jobs, and is protected by its version."""
    assert queue.policy(tube) is None
    version = queue.set_policy(
        tube, {"max_attempts": 1, "dead_letter": f"{tube}.dead", "max_jobs": 2, "backoff": [1, 5.5]}
    )
    known = queue.policy(tube)
    assert (known.tube, known.version) == (tube, version)
    assert known.policy == PolicyDocument(
        max_attempts=1, dead_letter=f"{tube}.dead", max_jobs=2, backoff=[1.0, 5.5]
    )
    assert queue.stats(tube).policy_version == version
    with pytest.raises(Conflict, match=f"version {version}"):
        queue.set_policy(tube, None, version=0)
    queue.put_many(tube, ["a", "b"])
    with pytest.raises(TubeFull, match="policy limit reached"):
        queue.put(tube, "c")
    job = queue.reserve(tube, timeout=5)
    job.fail(ValueError("it broke"))
    dead = queue.peek(job.id)
    assert (dead.tube, dead.death, dead.origin, dead.death_attempts, dead.attempts) == (
        f"{tube}.dead",
        "attempts",
        tube,
        1,
        0,
    )
    assert (dead.error, dead.state, dead.dead_for < 20) == ("ValueError: it broke", "ready", True)
    assert [policy for policy in queue.policies() if policy.tube == tube] == [known]
    assert (
        queue.set_policies({tube: None, f"{tube}.dead": PolicyDocument(ttl_s=60)}, {tube: version})
        > version
    )
    assert (queue.policy(tube), queue.policy(f"{tube}.dead").policy.ttl_s) == (None, 60)
    queue.set_policy(f"{tube}.dead", None)


def test_put_unique(queue, tube):
    first = queue.put_unique(tube, "a", "report")
    assert first.is_new
    assert queue.put_unique(tube, "b", "report", until="reserved", unique_for=60) == (
        first.id,
        False,
    )
    queue.reserve(tube, timeout=5).delete()
    assert queue.put_unique(tube, "c", "report", key=f"key {tube}").is_new
    for wrong in (
        {"unique": ""},
        {"unique": "x", "unique_for": 0},
        {"unique": "x", "until": "never"},
        {"unique": "x" * 300},
    ):
        with pytest.raises(Refused, match=r"unique|until"):
            queue.put_unique(tube, "d", **wrong)


def test_replay_of_dead_jobs(queue, tube):
    dead = f"{tube}.dead"
    queue.set_policy(tube, {"max_attempts": 1, "dead_letter": dead})
    for error in ("Timeout: 30 s", "KeyError: 'x'", "Timeout: 60 s"):
        queue.put(tube, error)
        queue.reserve(tube, timeout=5).fail(error)
    assert queue.count_dead(dead, older=1_000)[0] == 0
    count, selection = queue.count_dead(dead, error="Timeout", source_tube=tube, newer=1_000)
    assert count == 2
    queue.put(tube, "later")
    queue.reserve(tube, timeout=5).fail("Timeout: 90 s")
    assert queue.count_dead(dead, error="Timeout", source_tube="other")[0] == 0
    assert queue.replay(selection) == (2, 0)
    assert (queue.stats(tube).ready, queue.stats(dead).ready) == (2, 2)
    assert queue.replay(queue.count_dead(dead)[1], "delete") == (2, 0)
    assert queue.count_dead(dead)[0] == 0
    with pytest.raises(Refused, match="action"):
        queue.replay(selection, "burn")
    queue.set_policy(tube, None)


@pytest.mark.extended
@pytest.mark.parametrize("state", ["ready", "delayed", "buried"])
def test_all_jobs_in_one_state_are_deleted(queue, tube, state):
    queue.put_many(tube, ["ready"] * 3)
    queue.put_many(tube, ["delayed"] * 3, delay=1_000)
    queue.put_many(tube, ["buried"] * 3, priority=0)
    for _ in range(3):
        queue.reserve(tube, timeout=5).bury()
    assert queue.clear(tube, state) == 3
    stats = queue.stats(tube)
    assert {name: getattr(stats, name) for name in ("ready", "delayed", "buried")} == {
        **dict.fromkeys(("ready", "delayed", "buried"), 3),
        state: 0,
    }
    assert queue.clear(f"{tube}.missing", state) == 0
    with pytest.raises(Refused, match="invalid state 'reserved'"):
        queue.clear(tube, "reserved")


def test_schedule_moves_to_another_tube_only_with_its_version(queue, tube):
    version = queue.set_schedule(tube, {"tube": tube, "every_s": 3_600})
    moved = {"tube": f"{tube}.other", "every_s": 3_600}
    with pytest.raises(Conflict, match=f"exists for another tube: .* pass version {version} "):
        queue.set_schedule(tube, moved)
    queue.set_schedule(tube, moved, version)
    assert queue.schedule(tube).schedule.tube == moved["tube"]
    queue.set_schedule(tube, None)


@pytest.mark.extended
def test_schedule(queue, tube):
    version = queue.set_schedule(
        tube, {"tube": tube, "body": "tick", "every_s": 0.2, "priority": 5}
    )
    seen = [queue.reserve(tube, timeout=20) for _ in range(3)]
    assert [(job.text, job.priority) for job in seen] == [("tick", 5)] * 3
    known = queue.schedule(tube)
    assert (known.name, known.version, known.is_paused) == (tube, version, False)
    assert known.schedule == ScheduleDocument(
        tube=tube, body="tick", every_s=0.2, priority=5, catch_up="one"
    )
    assert known.put >= 3
    assert known.next > known.last
    (listed,) = [schedule for schedule in queue.schedules() if schedule.name == tube]
    assert (listed.schedule.body, listed.body_omitted, known.body_omitted) == ("", True, False)
    queue.pause_schedule(tube)
    put = queue.schedule(tube).put
    id = queue.run_schedule(tube)
    assert queue.peek(id).tube == tube
    assert (
        queue.schedule(tube).put,
        queue.schedule(tube).is_paused,
        queue.schedule(tube).next,
    ) == (put, True, None)
    queue.resume_schedule(tube)
    with pytest.raises(Conflict):
        queue.set_schedule(tube, None, version=0)
    queue.set_schedule(tube, None, version=version)
    assert queue.schedule(tube) is None
    with pytest.raises(NotFound):
        queue.run_schedule(tube)


@pytest.mark.parametrize(
    ("schedule", "wrong"),
    [
        ({"tube": "t", "cron": "61 * * * *"}, "cron: bad minute"),
        ({"tube": "t", "cron": "* * * * *", "zone": "Europe/Atlantis"}, "unknown time zone"),
        ({"tube": "t"}, "exactly one is required"),
        (
            {"tube": "t", "every_s": 60, "zone": "Europe/Berlin"},
            "zone: requires cron",
        ),
        ({"tube": "t", "every_s": 0}, "every_s"),
        ({"tube": "t", "evry_s": 5}, "unknown field `evry_s`"),
        ({"tube": "t", "at": "tomorrow"}, "at"),
        ({"tube": "t", "every_s": 60, "body": "a", "base64": "YQ=="}, "body, base64"),
    ],
)
def test_error_of_an_invalid_schedule_names_the_field(cluster, tube, schedule, wrong):
    with Client(url(cluster), timeout=20) as queue:
        with pytest.raises(Refused, match=wrong):
            queue.set_schedule(tube, schedule)
        with pytest.raises(Refused, match="name"):
            queue.set_schedule("a b", {"tube": "t", "every_s": 60})
        assert queue.schedule(tube) is None


def test_tube_defaults_results_and_run_at(queue, tube):
    queue.set_policy(tube, {"default_ttr_s": 90, "default_priority": 5, "retain_s": 60})
    ids = [
        queue.put(tube, "a"),
        queue.put(tube, "b", ttr=30, priority=7),
        *queue.put_many(tube, ["c"]),
    ]
    assert [(job.ttr, job.priority) for job in map(queue.peek, ids)] == [(90, 5), (30, 7), (90, 5)]
    job = queue.reserve(tube, timeout=5)
    job.delete("it went well")
    found = queue.result(job.id)
    assert (found.id, found.tube, found.attempts, found.text, found.age < 20) == (
        job.id,
        tube,
        0,
        "it went well",
        True,
    )
    assert queue.result(ids[1]) is None
    later = queue.put(tube, "d", run_at=datetime.now(UTC) + timedelta(seconds=100))
    assert 80 < queue.peek(later).left <= 100
    assert (
        queue.peek(queue.put(tube, "e", run_at=datetime(2020, 1, 1, tzinfo=UTC))).state == "ready"
    )
    for wrong in ({"run_at": datetime(2020, 1, 1)}, {"run_at": datetime.now(UTC), "delay": 5}):
        with pytest.raises(Refused, match="run_at"):
            queue.put(tube, "f", **wrong)
    queue.set_policy(tube, None)


@pytest.mark.parametrize(
    ("policy", "wrong"),
    [
        ({"max_attemps": 1}, "unknown field `max_attemps`"),
        ({"max_attempts": 0}, "max_attempts: expected an integer >= 1"),
        ({"max_attempts": "5"}, "max_attempts"),
        ({"ttl_s": -1}, "ttl_s"),
        ({"ttl_s": "1h"}, "ttl_s: expected a number, got a string"),
        ({"backoff": {"initial_s": 1, "factor": 0.5}}, "factor"),
        ({"backoff": {"initial_s": 10, "max_s": 5}}, "must not be less than initial_s"),
        ({"dead_letter": "a b"}, "dead_letter"),
        ({"dead_letter": "TUBE"}, "would contain a cycle"),
        ({"on_expire": "dead_letter", "ttl_s": 1}, "on_expire: requires dead_letter"),
        ({"overflow": "drop_oldest"}, "overflow: requires max_jobs"),
        ({"overflow": "drop"}, "expected reject or drop_oldest or dead_letter_oldest"),
        ({"burst": 5}, "burst: requires rate"),
    ],
)
def test_error_of_an_invalid_policy_names_the_field(cluster, tube, policy, wrong):
    policy = {name: tube if value == "TUBE" else value for name, value in policy.items()}
    with Client(url(cluster), timeout=20) as queue:
        with pytest.raises(Refused, match=wrong):
            queue.set_policies({f"{tube}.other": {"max_jobs": 1}, tube: policy})
        assert queue.policy(f"{tube}.other") is None


@pytest.mark.extended
def test_prefetch_limits_reserved_jobs(queue, tube):
    ids = queue.put_many(tube, [b"%d" % number for number in range(40)])
    seen = []
    for job in queue.jobs(tube, prefetch=8):
        assert queue.stats(tube).reserved <= 8
        seen.append(job.id)
        job.delete()
        if len(seen) == len(ids):
            break
    assert seen == ids
    assert queue.peek_next(tube) is None


def test_prefetched_jobs_are_released(queue, tube):
    queue.put_many(tube, [b"%d" % number for number in range(10)])
    jobs = iter(queue.jobs(tube, prefetch=5))
    next(jobs).delete()
    del jobs
    wait_for(lambda: queue.stats(tube).ready == 9, 20, "the others are ready again")
    assert queue.reserve(tube, timeout=0).attempts == 0


#: A program that works on two of four prefetched jobs with each client, until it is killed.
WORKER = """
import sys
from tests.packages.client.variants import VARIANTS
clients = [make(sys.argv[1]) for make in VARIANTS.values()]
jobs = [iter(client.jobs(f"{sys.argv[2]}.{face}", prefetch=4))
        for face, client in zip(VARIANTS, clients)]
ids = [next(one).id for one in jobs for _ in range(2)]
for client in clients:
    client.peek(ids[0])  # the node has now read that two jobs are in progress
print(*ids, flush=True)
sys.stdin.read()
"""


@pytest.mark.extended
def test_killed_worker_fails_only_running_jobs(cluster, tube):
    with Client(url(cluster), timeout=20) as queue:
        ids = [queue.put_many(f"{tube}.{face}", ["a"] * 4) for face in VARIANTS]
        with Popen(
            [sys.executable, "-c", WORKER, url(cluster), tube], stdin=PIPE, stdout=PIPE
        ) as worker:
            reserved = [int(id) for id in worker.stdout.readline().split()]
            worker.kill()
        assert reserved == [id for tube_ids in ids for id in tube_ids[:2]]
        for face, tube_ids in zip(VARIANTS, ids, strict=True):
            wait_for(
                lambda face=face: queue.stats(f"{tube}.{face}").ready == 4, 30, "they are back"
            )
            assert [queue.peek(id).attempts for id in tube_ids] == [1, 1, 0, 0], face


@pytest.mark.extended
def test_jobs_are_touched_automatically(cluster, tube):
    """Clients of other queues send no heartbeat while a worker is busy."""
    with ExitStack() as stack:
        queues = [
            stack.enter_context(closing(make(url(cluster), timeout=20)))
            for make in VARIANTS.values()
        ]
        ids = [queue.put(tube, "long", ttr=3) for queue in queues]
        jobs = [queue.reserve(tube, timeout=5) for queue in queues]
        assert [job.id for job in jobs] == ids
        wait_for(lambda: queues[0].peek(ids[-1]).age > 3.4, 20, "the time to run has passed")
        for id, job in zip(ids, jobs, strict=True):
            assert (queues[0].peek(id).state, queues[0].peek(id).timeouts) == ("reserved", 0)
            job.delete()


def test_close_releases_jobs_without_a_failed_attempt(make, cluster, queue, tube):
    """Clients of other queues count a failed attempt when they close."""
    id = queue.put(tube, "a")
    with closing(make(url(cluster))) as other:
        assert other.reserve(tube, timeout=5).id == id
    job = queue.reserve(tube, timeout=5)
    assert (job.id, job.attempts) == (id, 0)
    job.delete()


def test_detach_keeps_reservations(make, cluster, queue, tube):
    ids = queue.put_many(tube, ["a", "b", "c", "d"])
    with closing(make(url(cluster))) as other:
        jobs = other.reserve_many(tube, count=4, timeout=5)
        other.detach()
    assert [queue.peek(id).state for id in ids] == ["reserved"] * 4
    a, b, c, d = [job.token for job in jobs]
    with pytest.raises(NotFound, match="reserved by another client"):
        queue.delete(ids[0])
    with pytest.raises(NotFound, match="not reserved with token"):
        queue.delete(ids[0], b)
    queue.delete(ids[0], a)
    queue.release(ids[1], b, priority=7)
    queue.bury(ids[2], c, "no use")
    assert [(found.state, found.priority) for found in map(queue.peek, ids[1:3])] == [
        ("ready", 7),
        ("buried", 65536),
    ]
    assert queue.peek(ids[2]).error == "no use"
    with pytest.raises(NotFound, match="not reserved with token"):
        queue.release(ids[1], b)
    with pytest.raises(NotFound):
        queue.bury(ids[3], d + 1)


def test_slow_job_does_not_block_others(queue, tube):
    """Credit is normally sent for several jobs together, but not later than the next tick."""
    ids = queue.put_many(tube, [b"%d" % number for number in range(12)])
    jobs = iter(queue.jobs(tube, prefetch=8))
    first = [next(jobs) for _ in range(8)]
    first[0].delete()
    assert next(jobs).id == ids[8]
    assert [job.lost for job in first[1:]] == [False] * 7


def test_lost_reservation(make, cluster, queue, tube):
    id = queue.put(tube, "a")
    job = queue.reserve(tube, timeout=5)
    with closing(make(url(cluster))) as other:
        other.delete(job.id, job.token)
    with pytest.raises(LostReservation):
        job.delete()
    assert job.lost
    assert queue.peek(id) is None


@pytest.mark.extended
def test_unreachable_cluster(make):
    """Clients of other queues wait forever if the server is not reachable."""
    with closing(make("raftd://127.0.0.1:1", timeout=0.4)) as queue:
        began = time.monotonic()
        with pytest.raises(Unreachable, match="refused"):
            queue.put("t", "a")
        with pytest.raises(Unreachable):
            queue.stats("t")
        assert time.monotonic() - began < 5
    with pytest.raises(Unreachable, match="closed"):
        queue.put("t", "a")


@pytest.mark.extended
def test_other_cluster_is_rejected(cluster):
    def put(make: Any) -> None:
        with (
            closing(make(url(cluster), timeout=2, cluster="another")) as queue,
            pytest.raises(Unreachable, match="wrong cluster 'another'"),
        ):
            queue.put("t", "a")

    with ThreadPoolExecutor(len(VARIANTS)) as pool:
        assert list(pool.map(put, VARIANTS.values())) == [None] * len(VARIANTS)


@pytest.fixture
def three(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path, 3) as cluster:
        cluster.leader()
        yield cluster


def test_failover(make, three):
    """After a failure of the node, which may be the leader, all calls continue.

    Reservations stay, and each put takes effect once.
    """
    with closing(make(url(three, 1), timeout=20)) as queue:
        queue.put("mail", "held", ttr=60)
        job = queue.reserve("mail", timeout=10)
        waited: list[Any] = []
        waiting = threading.Thread(target=lambda: waited.append(queue.reserve("later", timeout=30)))
        waiting.start()
        seen: list[int] = []
        ids: list[int] = []

        def work() -> None:
            for one in queue.jobs("stream", prefetch=4):
                seen.append(one.id)
                one.delete()
                if len(seen) == 60:
                    return

        working = threading.Thread(target=work)
        working.start()
        for number in range(60):
            ids.append(queue.put("stream", b"%d" % number))
            if number == 20:
                wait_for(lambda: len(seen) > 5, 20, "jobs are worked")
                three.kill(1)
        working.join(30)
        assert sorted(seen) == ids
        assert ids == list(range(ids[0], ids[0] + 60))
        queue.put("later", "now")
        waiting.join(30)
        assert waited[0].text == "now"
        queue.put("mail", "another")
        job.delete()
        assert queue.stats("mail").deletes == 1
        assert getattr(queue, "inner", queue).core.resumed >= 1


@pytest.mark.extended
def test_outcome_of_puts_without_a_majority(make, three):
    with closing(make(url(three, 1), timeout=1)) as queue:
        retry_until_reply(lambda: queue.put("mail", "a"))
        three.kill(2)
        three.kill(3)
        with pytest.raises((OutcomeUnknown, Unreachable)) as first:
            queue.put("mail", "b")
        assert first.type is OutcomeUnknown  # because the put was sent
        with pytest.raises((OutcomeUnknown, Unreachable)):
            queue.put("mail", "c")
        three.start(2)
        wait_for(lambda: three.find_leader(), 20, "a leader")
        assert retry_until_reply(lambda: queue.put("mail", "d")) > 0


@pytest.mark.extended
def test_close_counts_no_failed_attempt_for_jobs_in_flight(make, cluster, queue, tube):
    """Jobs that arrived while the client was closing counted a failed attempt."""
    ids = queue.put_many(tube, [b"%d" % number for number in range(20)])
    for number in range(4):
        other = make(url(cluster))
        jobs = iter(other.jobs(tube, prefetch=10))
        if number % 2:
            next(jobs)
        other.close()
        del jobs
    wait_for(lambda: queue.stats(tube).ready == 20, 20, "all are ready again")
    assert [queue.peek(id).attempts for id in ids] == [0] * 20


def test_detach_releases_prefetched_jobs(make, cluster, queue, tube):
    ids = queue.put_many(tube, [b"%d" % number for number in range(10)])
    other = make(url(cluster))
    jobs = iter(other.jobs(tube, prefetch=10))
    assert next(jobs).id == ids[0]
    other.detach()
    wait_for(lambda: queue.stats(tube).ready == 9, 20, "the others are ready again")
    assert [queue.peek(id).attempts for id in ids] == [0] * 10
    assert queue.peek(ids[0]).state == "reserved"


def test_iteration_ends_when_the_client_closes(make, cluster, tube):
    with closing(make(url(cluster))) as queue:
        queue.put_many(tube, [b"%d" % number for number in range(10)])
        jobs = iter(queue.jobs(tube, prefetch=5))
        next(jobs)
        queue.close()
        with pytest.raises((StopIteration, Unreachable)):
            next(jobs)


def test_too_large_job_does_not_affect_other_calls(queue, tube):
    """The node closed the connection, and the client repeated the put with all other calls."""
    id = queue.put(tube, "held", ttr=1)
    job = queue.reserve(tube, timeout=5)
    with pytest.raises(TooLarge, match="1,048,576 bytes"):
        queue.put(tube, bytes(3_000_000))
    assert queue.peek(id).state == "reserved"
    job.delete()
    assert getattr(queue, "inner", queue).core.resumed == 0


def test_invalid_request_does_not_affect_other_calls(queue, tube):
    queue.put(tube, "a")
    job = queue.reserve(tube, timeout=5)
    for call in (
        lambda: queue.stats("\udcff"),
        lambda: queue.peek_next("\udcff"),
        lambda: queue.put(tube, "a", key="\udcff"),
        lambda: queue.peek(1 << 70),
    ):
        with pytest.raises(Refused):
            call()
    job.fail("\udcff")
    assert queue.peek(job.id).error == "\\udcff"
    assert queue.put(tube, "b") > job.id


@pytest.mark.extended
def test_finishing_a_job_can_be_repeated_after_an_unknown_outcome(make, three, tube):
    with closing(make(url(three, 1), timeout=1)) as queue:
        # The timeout is short and the node may have just started.
        id = retry_until_reply(lambda: queue.put(tube, "a", ttr=600, key=f"one job of {tube}"))
        job = retry_until_reply(lambda: queue.reserve(tube, timeout=10))
        for node in three.nodes:
            three.kill(node)
        with pytest.raises((OutcomeUnknown, Unreachable)):
            job.delete()
        assert not job.lost
        for node in three.nodes:
            three.start(node)
        wait_for(lambda: three.find_leader(), 20, "a leader")
        with suppress(LostReservation):  # the first delete took effect
            retry_until_reply(job.delete)
        assert retry_until_reply(lambda: queue.peek(id)) is None


@pytest.mark.extended
def test_on_lost_after_the_reservation_has_expired(make, cluster, queue, tube):
    queue.put(tube, "a", ttr=1)
    job = queue.reserve(tube, timeout=5)
    called = threading.Event()
    getattr(job, "inner", job).on_lost(lambda: 1 // 0)  # the exception is only logged
    with closing(make(url(cluster))) as other:
        other.delete(job.id, job.token)
    wait_for(lambda: job.lost, 20, "it is lost")
    getattr(job, "inner", job).on_lost(called.set)
    assert called.wait(5)
    assert queue.put(tube, "b") > job.id


def test_jobs_can_be_finished_without_waiting(queue, tube, caplog):
    queue.put_many(tube, list("abcd"))
    jobs = deleted, buried, stolen, unwatched = queue.reserve_many(tube, count=4)
    for job in (stolen, unwatched):
        queue.delete(job.id, job.token)
    results = []
    getattr(stolen, "inner", stolen).on_finished(results.append)
    for job in jobs:
        (job.bury if job is buried else job.delete)(wait=False)
        assert not job.is_held
    queue.flush()
    getattr(deleted, "inner", deleted).on_finished(results.append)
    assert (type(results[0]), results[1:]) == (LostReservation, [None])
    assert [job.lost for job in jobs] == [False, False, True, True]
    assert caplog.text.count("could not finish job") == 1
    assert (queue.peek(deleted.id), queue.peek(buried.id).state) == (None, "buried")


def test_close_waits_for_jobs_that_were_finished_during_an_outage(tmp_path, monkeypatch):
    monkeypatch.setattr("raftd.client.drivers.base.END_TIMEOUT_S", 0.01)
    with LocalCluster(tmp_path, 1, session_timeout_ms=60_000) as cluster:
        queues = [make(url(cluster)) for make in VARIANTS.values()]
        queues[0].put_many("t", list("abc"))
        jobs = [queue.reserve("t") for queue in queues]
        cluster.kill(1)
        for job in jobs:
            job.delete(wait=False)
        with ThreadPoolExecutor() as pool:
            closed = pool.map(lambda queue: queue.close(), queues)
            cluster.start(1)
            list(closed)
        with Client(url(cluster)) as queue:
            assert queue.stats("t") is None


def test_bodies_can_be_given_as_json(queue, tube):
    queue.put(tube, json=None)
    queue.put_unique(tube, json={"to": "ä"}, unique="a")
    queue.put_many(tube, json=["text", [1]])
    for wrong in ({}, {"body": "a", "json": 1}, {"json": object()}):
        with pytest.raises(Refused):
            queue.put(tube, **wrong)
    values = [job.json for job in queue.reserve_many(tube, count=9)]
    assert values == [None, {"to": "ä"}, "text", [1]]


def test_failing_job_does_not_spin(cluster, tube):
    with Client(url(cluster)) as queue:
        queue.put(tube, "a")
        started_s = time.monotonic()
        for job in queue.jobs(tube):
            if job.attempts == 2:
                break
            with suppress(ValueError), job:
                raise ValueError
        assert time.monotonic() - started_s > 0.2
        job.fail(delay=0, unless_backoff=True)
        assert queue.peek(job.id).state == "ready"


def test_job_can_be_dead_lettered(queue, tube):
    queue.set_policy(tube, {"dead_letter": f"{tube}.dead", "expires_s": 600})
    assert queue.policy(tube).policy.expires_s == 600
    id = queue.put(tube, "a")
    queue.reserve(tube).dead_letter(ValueError("bad"))
    job = queue.peek(id)
    assert (job.tube, job.dead_reason, job.error) == (f"{tube}.dead", "rejected", "ValueError: bad")


def test_put_into_several_tubes_with_a_time_to_live(queue, tube):
    other = f"{tube}.other"
    with pytest.raises(NotFound):
        queue.put(tube, "a", only_existing=True)
    assert [queue.declare(other, temporary=True) for _ in range(2)] == [True, False]
    (id,) = queue.put_many(tube, ["a"], copy_to=[other], only_existing=True, ttl=0.01)
    wait_for(lambda: queue.peek(id) is None)
    queue.undeclare(other)
    assert queue.stats(other) is None
    ids = queue.put_many(tube, ["a"], copy_to=[other], key=tube)
    assert [queue.peek(id).tube for id in ids] == [tube, other]
    with pytest.raises(KeyReused):
        queue.put(tube, "a", key=tube)
