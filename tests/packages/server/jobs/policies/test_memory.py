"""The memory estimate, and the restrictions while memory is low."""

import gc
import sys
import time
import tracemalloc

import pytest

from raftd.common.limits import MAX_HEADERS
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.policy import Policy, PolicyChange, TaskDeclaration
from raftd.protocol.schema.tube_purposes import RECORD_DELAY_S
from raftd.protocol.wire.policy_document import PolicyDocument
from raftd.server.jobs.capacity.memory_estimate import estimate_bytes
from raftd.server.jobs.model.job import StoredBody
from raftd.server.jobs.snapshot import read
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.state import ignore_job_event
from raftd.server.jobs.tracking.departures import MIN_ENDINGS, Endings
from tests.packages.server.jobs.capacity.harness import value
from tests.packages.server.jobs.harness import JOB, Policies, Schedules

COUNT = 400
IDS = range(1_000_001, 1_000_001 + COUNT)
MANY_HEADERS = tuple((f"name-{number}", "v" * 100) for number in range(MAX_HEADERS))
DECLARATION = TaskDeclaration(
    Policy(5, (1_000, 5_000)), PolicyDocument.__struct_fields__, "a" * 16, "b" * 16
)


def put(queue, size=20, delay_ms=0, count=COUNT, **options):
    job = o.NewJob(2_000, delay_ms, 60_000, b"x" * size)
    return queue.request(o.Put("mail", [job] * count, **options))


def reserve(queue):
    put(queue)
    for _ in range(COUNT // 100):
        queue.take(count=100)
    return [(id, 0) for id in IDS]


def store_bodies(queue):
    put(queue, 2_000)
    for id in IDS:
        queue.machine.bodies.move(queue.machine.jobs[id], StoredBody(1, id, 2_000, 1 << 31))


def finish(queue):
    queue.set(mail=Policy(retain_ms=60_000))
    queue.request(o.Delete(reserve(queue), b"r" * 100))


def record(queue, make):
    """Put a job for each name into a tube with a history, and cancel them."""
    queue.set(mail=Policy(retain_ms=60_000, has_history=True))
    perform_all(queue, make)
    queue.request(o.CancelJobs(list(IDS)))


def expire_dead_jobs(queue):
    queue.set(mail=Policy(dead_ttl_ms=60_000))
    queue.request(o.DeadLetter(reserve(queue), "failed"))


def perform_all(queue, make):
    queue.do(*(c.Perform(1, make(f"name-{id}")) for id in IDS))


def add_users(queue):
    changes = [g.AddUser("root"), g.AddGrant("root", g.Grant(g.Right.OPERATE, "*"))]
    for name in (f"user-{id}" for id in IDS[:100]):
        changes += [
            g.AddUser(name),
            g.AddToken(name, "first", name.encode().ljust(32)),
            g.AddGrant(name, g.Grant(g.Right.PUT, "mail-*")),
        ]
    changes.append(g.AddToken("root", "first", bytes(32)))
    assert queue.do(c.ChangeAccess(1, changes))[-1][1] == r.AccessChanged()


def keep_only_keys(queue):
    perform_all(queue, lambda name: o.Put("mail", [JOB], name * 3, bytes(16)))
    queue.do(*(c.Delete(1, id) for id in IDS))


def put_parents(queue):
    perform_all(queue, lambda _: o.Put("mail", [JOB], open_ms=60_000))
    queue.do(*(c.Perform(1, o.Put("mail", [JOB], parent=id)) for id in IDS))
    queue.do(*(c.Delete(1, id + COUNT) for id in IDS))


def put_children(queue):
    put(queue, count=1, open_ms=60_000)
    put(queue, parent=IDS[0])


def finish_children(queue):
    queue.set(mail=Policy(retain_ms=60_000))
    put(queue, count=1, open_ms=60_000)
    put(queue, parent=IDS[0])
    for _ in range(COUNT // 100):
        queue.request(o.Delete([(id, 0) for id, _ in queue.take(count=100)], b"r" * 100))


def stop_parents(queue):
    queue.set(children=Policy(retain_ms=60_000))
    perform_all(queue, lambda _: o.Put("mail", [JOB], open_ms=60_000))
    queue.do(*(c.Perform(1, o.Put("children", [JOB], parent=id)) for id in IDS))
    queue.request(o.CloseParents(list(IDS)))
    for tube, operation in ("children", o.Delete), ("mail", o.DeadLetter):
        for _ in range(COUNT // 100):
            queue.request(operation([(id, 0) for id, _ in queue.take(tube, count=100)]))
    assert len(queue.machine.result_sets.by_key) == queue.machine.policies.dead == COUNT


def kick_with_time_to_live(queue):
    put(queue, delay_ms=1_000, ttl_ms=5_000)
    queue.request(o.KickJobs(list(IDS)), later=1)


def store_values(queue):
    job = o.NewJob(0, RECORD_DELAY_S * 1_000, 60_000, bytes(160))
    for id in range(4 * COUNT):
        unique = o.Unique(f"value celery-task-meta-{id:036}")
        queue.request(o.Put("results;celery", [job], unique=unique, ttl_ms=60_000), later=1)


def snooze(queue, **options):
    put(queue, **options)
    for _ in range(2):
        for _ in range(COUNT // 100):
            queue.request(o.Release(queue.take(count=100), 1))
        queue.later(1)


def take_turns(queue, rounds, **options):
    """Give many tubes a turn and a retry that yields. After 4 rounds, the retries are gone."""
    perform_all(queue, lambda name: o.Put(name, [JOB], **options))
    perform_all(queue, o.Declare)
    for id in IDS:
        for round in range(rounds):
            queue.request(o.Reserve([f"name-{id}"], takes_turns=True))
            queue.machine.tubes[f"name-{id}"].gives_way_until_ms = queue.now
            queue.request(
                o.Release([(id, 0)], is_snooze=True) if round < 3 else o.Delete([(id, 0)])
            )


def reach_limit(queue):
    queue.entry(c.MemoryLimit(queue.machine.usage.queue_bytes, 1))


def store_checkpoints(queue, count, **fields):
    for job in reserve(queue):
        for number in range(count):
            name = f"step:number-{number}"
            queue.request(o.Checkpoint(job, name, b"v" * 20, run_ms=1_000, **fields))
        queue.request(o.Release([job], 5_000, until=o.Wakeup("signal:approval", count)))


def record_checkpoints(queue):
    queue.set(mail=Policy(retain_ms=60_000, has_history=True))
    store_checkpoints(queue, 5)
    for start in range(0, COUNT, 100):
        queue.request(o.Delete([(id, 0) for id in IDS[start : start + 100]]))


def cancel_workflows(queue):
    store_checkpoints(queue, 1)
    for start in range(0, COUNT, 100):
        queue.request(o.CancelJobs(list(IDS[start : start + 100])))


def handle_failures(queue):
    put(queue)
    for id in IDS:
        queue.machine.workflows.handled[id] = True


def start_races(queue):
    for job in reserve(queue):
        others = tuple(f"signal:{name}-{job[0]}" for name in ("paid", "rejected"))
        queue.request(o.Release([job], 5_000, until=o.Wakeup("deadline:a", 0, others=others)))


def finish_runs(queue, is_lasting, steps=0):
    queue.set(mail=Policy(retain_ms=60_000))
    for id in IDS:
        queue.request(o.Put("mail", [JOB], unique=o.Unique(f"order-{id}", is_lasting=is_lasting)))
        (job,) = queue.request(o.Reserve(["mail"])).jobs
        for number in range(steps):
            name = f"step:status-{number}"
            queue.request(o.Checkpoint((job.id, job.token), name, b"v" * 20, is_kept=True))
        queue.request(o.Delete([(job.id, job.token)], b"r" * 20))


FILLS = {
    "lasting keys": lambda queue: finish_runs(queue, True),
    "kept steps": lambda queue: finish_runs(queue, False, 1),
    "many kept steps": lambda queue: finish_runs(queue, False, 6),
    "suspended jobs": lambda queue: store_checkpoints(queue, 1),
    "checkpoints": lambda queue: store_checkpoints(queue, 6, traits=b'{"checksums":[12345]}'),
    "cleanups": cancel_workflows,
    "handled failures": handle_failures,
    "races": start_races,
    "recorded checkpoints": record_checkpoints,
    "jobs": put,
    "large jobs": lambda queue: put(queue, 2_000),
    "stored bodies": store_bodies,
    "copies": lambda queue: put(queue, 400, count=COUNT // 4, copy_to=("a", "b", "c")),
    "delayed jobs": lambda queue: put(queue, delay_ms=5_000),
    "jobs with a time to live": lambda queue: put(queue, ttl_ms=5_000),
    "kicked jobs with a time to live": kick_with_time_to_live,
    "headers": lambda queue: put(queue, headers=(("tenant", "17"), ("traceparent", "0" * 55))),
    "many headers": lambda queue: put(queue, count=40, headers=MANY_HEADERS),
    "time limits": lambda queue: put(queue, time_limit_ms=5_000),
    "reserved jobs": reserve,
    "released jobs": lambda queue: queue.request(o.Release(reserve(queue), 0, None)),
    "retries": snooze,
    "retries in a group": lambda queue: snooze(queue, group="name"),
    "steps without room": lambda queue: queue.machine.tracking.without_room.update(
        id for id, _ in reserve(queue)
    ),
    "tubes with a retry": lambda queue: take_turns(queue, 3),
    "groups with a retry": lambda queue: take_turns(queue, 3, group="name"),
    "tubes with a turn": lambda queue: take_turns(queue, 4),
    "progress": lambda queue: queue.request(o.ReportProgress(reserve(queue), 0.5, "p" * 200)),
    "cancelled jobs": lambda queue: queue.request(o.CancelJobs([id for id, _ in reserve(queue)])),
    "buried jobs": lambda queue: queue.request(o.Bury(reserve(queue), 0)),
    "tracebacks": lambda queue: queue.request(o.Bury(reserve(queue), 0, "failed", "t" * 4_000)),
    "errors": lambda queue: queue.request(o.Fail(reserve(queue), 0, "e" * 1_000)),
    "wide errors": lambda queue: queue.request(o.Bury(reserve(queue), 0, "e" * 999 + "😀")),
    "dead jobs": lambda queue: queue.request(o.DeadLetter(reserve(queue), "failed")),
    "dead jobs that expire": expire_dead_jobs,
    "records": lambda queue: record(queue, lambda _: o.Put("mail", [JOB])),
    "records with keys": lambda queue: record(
        queue, lambda name: o.Put("mail", [JOB], unique=o.Unique(name * 9), group=name)
    ),
    "records with headers": lambda queue: record(
        queue, lambda name: o.Put("mail", [JOB], headers=(("tenant", name), ("trace", "0" * 55)))
    ),
    "results": finish,
    "results of children": finish_children,
    "values": store_values,
    "chords": lambda queue: perform_all(
        queue, lambda name: value(f"value chord-unlock-{name} size", b"3")
    ),
    "members of chords": lambda queue: perform_all(
        queue, lambda name: value("member", tube=f"results;celery;chord-unlock-{name}")
    ),
    "results of dead parents": stop_parents,
    "unique keys": lambda queue: perform_all(
        queue, lambda name: o.Put("mail", [JOB], unique=o.Unique(name * 9))
    ),
    "one group": lambda queue: put(queue, group="name"),
    "groups": lambda queue: perform_all(queue, lambda name: o.Put("mail", [JOB], group=name * 9)),
    "tubes with a group": lambda queue: perform_all(
        queue, lambda name: o.Put(name, [JOB], group="name")
    ),
    "parents": put_parents,
    "children": put_children,
    "idempotency keys": keep_only_keys,
    "tubes": lambda queue: perform_all(queue, o.Declare),
    "policies": lambda queue: perform_all(
        queue, lambda name: o.SetPolicies([PolicyChange(name, Policy(5, (1_000, 5_000)))])
    ),
    "declarations": lambda queue: perform_all(
        queue, lambda name: o.SetPolicies([PolicyChange(name, Policy(), None, DECLARATION)])
    ),
    "watches": lambda queue: queue.do(*(c.Watch(1, f"name-{id}") for id in IDS)),
    "connections": lambda queue: queue.do(*(c.Watch(id, "default") for id in IDS)),
    "sessions": lambda queue: queue.do(*(c.Attach(id, b"%16d" % id) for id in IDS)),
    "schedules": lambda queue: perform_all(
        queue,
        lambda name: o.SetSchedule(
            name, o.Plan("mail", o.NewJob(1, 0, 1, bytes(500)), "* * * * *")
        ),
    ),
    "users": add_users,
}


def measure(make):
    """Return the object that `make` returns and its size, with the allocator's rounding."""
    gc.collect()  # objects that are taken from a free list would not be traced
    # tracemalloc also counts the allocations of other threads, so do not let them run.
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(60)
    time.sleep(0.02)  # a thread that already waits for the GIL still uses the old interval
    tracemalloc.start()
    try:
        made = make()
        gc.collect()  # objects in a free list would still be traced
        traces = tracemalloc.take_snapshot().traces
    finally:
        tracemalloc.stop()
        sys.setswitchinterval(interval_s)
    return made, sum(-(-trace.size // 16) * 16 for trace in traces)


def measure_loaded(machine):
    pieces = list(dump(machine))
    load(pieces)  # fill the caches of the decoder
    return measure(lambda: load(pieces))


@pytest.fixture(scope="module")
def fixed_bytes():
    """The memory of an empty state that the estimate leaves to the process."""
    for _ in range(30):  # Python reserves more space in the first instances of a class
        Policies()
    loaded, size_bytes = measure_loaded(Policies().machine)
    assert size_bytes < 29_000
    return size_bytes - estimate_bytes(loaded)


@pytest.mark.extended
@pytest.mark.parametrize("kind", FILLS)
def test_estimate_is_a_close_upper_bound(kind, fixed_bytes, monkeypatch):
    monkeypatch.setattr(read, "share_number", int)  # as if all numbers differed
    queue = Policies()
    queue.machine.last_id = queue.machine.last_token = IDS[0] - 1
    FILLS[kind](queue)
    queue.machine.tracking.endings = Endings()  # they count as part of the process
    loaded, size_bytes = measure_loaded(queue.machine)
    size_bytes -= fixed_bytes
    assert estimate_bytes(loaded) == estimate_bytes(queue.machine)
    max_ratio = 1.7 if "headers" in kind else 1.4  # short strings are smaller in newer Pythons
    assert size_bytes <= estimate_bytes(loaded) <= max_ratio * size_bytes


@pytest.mark.extended
@pytest.mark.parametrize("priorities", [1, 2], ids=["runs", "single puts"])
def test_a_plain_job_takes_about_160_bytes_without_its_body(priorities):
    queue, count = Policies(), 21_800  # two pages of the job table
    queue.machine.on_job_event = ignore_job_event
    # All empty bodies are one object.
    puts = [c.Put(1, 2_000 + number % priorities, 0, 60_000, b"") for number in range(100)]
    _, size_bytes = measure(lambda: all(queue.do(*puts) for _ in range(count // 100)))
    assert len(queue.machine.jobs) == count
    assert size_bytes / count < 170


def test_the_table_of_endings_is_bounded():
    endings, first = Endings(), IDS[0]
    ids = range(first, first + 3 * MIN_ENDINGS)
    for id in ids:
        endings.add([id], "mail", "done")
    assert endings.find(ids[-2 * MIN_ENDINGS]) is None
    assert endings.find(ids[-MIN_ENDINGS]) == ("mail", "done")
    # Each ending also has its id, and an item in the list of its owner.
    item_bytes = sys.getsizeof(first) + 8
    assert sum(sys.getsizeof(table) + len(table) * item_bytes for table in endings.shards) < 5e6


def test_the_headers_of_schedules_are_counted():
    queue = Schedules()
    queue.plan()
    before = estimate_bytes(queue.machine)
    queue.plan(headers=MANY_HEADERS)
    assert estimate_bytes(queue.machine) > before + 100 * MAX_HEADERS
    queue.plan()
    queue.do(*(c.Put(1, 0, 0, 1_000, b"", "mail") for _ in range(60)))
    reach_limit(queue)
    assert queue.plan(headers=MANY_HEADERS) == r.OutOfMemory("memory")


def test_low_memory_rejects_puts_but_not_work():
    queue = Schedules()
    queue.plan()
    queue.tick(0, 1_000)
    first, second = queue.put(), queue.put()
    reach_limit(queue)
    queue.restarted()
    assert queue.do(c.Put(1, 0, 0, 1_000, b"")) == [(1, r.OutOfMemory("memory"))]
    assert put(queue, count=1, key="key") == r.OutOfMemory("memory")
    assert queue.tick(1_000, 2_000) == 0
    assert queue.take(count=2) == [(first, 0), (second, 0)]
    queue.fail(first)
    assert queue.request(o.Delete([(second, 0)])) == r.UnchangedJobs([])
    queue.entry(c.MemoryLimit(1 << 20, 1))
    assert queue.put()


def test_low_memory_bounds_errors_at_level_9():
    queue = Policies()
    queue.machine.level = 9
    ids = [queue.put() for _ in range(5)]
    queue.do(*(c.Put(1, 0, 0, 1_000, b"", "other") for _ in range(120)))
    queue.entry(c.MemoryLimit(16 * 2_500, 1))
    queue.take(count=5)
    for id in ids:
        queue.fail(id, "e" * 1_000)
    assert list(queue.machine.clients.errors) == ids[:2]
    assert len(queue.machine.tubes["mail"].ready) == 5
    assert not queue.machine.tracking.details


def test_low_memory_bounds_tubes():
    queue = Policies(mail=Policy(3))
    queue.do(*(c.Put(1, 0, 0, 1_000, b"", "mail") for _ in range(60)))
    queue.entry(c.MemoryLimit(20_000, 1))  # its allowance holds one tube
    assert queue.request(o.Declare("worker")) == r.Declared(True)
    assert queue.request(o.Declare("worker")) == r.Declared(False)
    assert queue.request(o.Declare("other")) == r.OutOfMemory("memory")
    assert queue.set(other=Policy(3)) == r.OutOfMemory("memory")
    assert type(queue.set(mail=Policy(4))) is r.PoliciesSet
    replies = queue.do(c.Watch(1, "other"), c.Watch(1, "mail"))
    assert replies == [(1, r.OutOfMemory()), (1, r.Watching(2))]


def test_low_memory_bounds_schedules():
    queue = Schedules()
    queue.plan()
    reach_limit(queue)
    larger = o.Plan("mail", o.NewJob(0, 0, 0, bytes(100)), every_ms=1_000)
    assert queue.plan("other") == r.OutOfMemory("memory")
    assert queue.change(o.SetSchedule("daily", larger)) == r.OutOfMemory("memory")
    assert type(queue.plan()) is r.ScheduleSet
    assert type(queue.change(o.SetSchedule("daily", None))) is r.ScheduleSet
