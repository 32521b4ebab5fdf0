"""Random operations on groups, parents, successors, checkpoints, unique keys and result records."""

from collections.abc import Sequence
from random import Random

from msgspec.structs import replace

from raftd.common.limits import ENDLESS_PAUSE_MS
from raftd.lab.sim.model.policies import GROUP_EXAMPLES
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.checkpoint_names import (
    CANCEL,
    CHILD,
    ERROR,
    FAILURE,
    MAILBOX,
    RESULT,
    SIGNAL,
    STEP,
    join,
)
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.replies import Job
from raftd.protocol.schema.tube_purposes import RECORD_DELAY_S

_KINDS = {"group": 8, "parent": 4, "child": 2, "close": 1, "cancel": 1, "replace": 4, "step": 4}
_STORE = "results;sim"
_DELAYS_MS = (0, 0, 0, 700)


def choose_operation(
    random: Random,
    tubes: Sequence[str],
    body: bytes,
    parents: Sequence[int],
    reserved: Sequence[o.JobAndToken],
) -> o.ConnectionOperation:
    """Return an operation that may refer to one of the latest `parents` or a `reserved` job."""
    parent = random.choice(parents[-3:]) if parents else 0
    put = _choose_put(random, tubes, body)
    match random.choices([*_KINDS, "policy"], [*_KINDS.values(), 2])[0]:
        case "policy":
            policy = Policy(**random.choice(GROUP_EXAMPLES))
            tube = "dead" if not policy.dead_letter and random.random() < 0.2 else put.tube
            return o.SetPolicies([PolicyChange(tube, policy)])
        case "parent":
            open_ms = random.choice((1_000, 8_000))
            return replace(
                put, jobs=put.jobs[:1], parent=random.choice((0, parent)), open_ms=open_ms
            )
        case "child":
            return replace(put, parent=parent)
        case "close":
            return o.CloseParents([parent])
        case "cancel":
            return o.CancelJobs([parent])
        case "replace":
            unique = o.Unique(
                f"kind {random.randrange(2)}", False, 0, True, random.choice(_DELAYS_MS)
            )
            return replace(put, jobs=put.jobs[:1], unique=unique)
        case "step" if reserved:
            sibling = replace(
                _choose_put(random, tubes, b"next"), parent=random.choice((0, parent))
            )
            if len(put.jobs[0].body) % 2:  # a key that the job, another job or no job has
                unique = o.Unique(f"kind {len(reserved) % 2}")
                put = replace(put, jobs=put.jobs[:1], unique=unique)
            return o.DeleteAndPut(random.choice(reserved), [sibling, put][: random.randint(1, 2)])
    if random.random() < 0.3:
        return choose_record(random, body)
    claim, may_overfill = random.choice(((None, True), (True, True), (True, False), (False, True)))
    running_job = reserved[-1][0] if claim and reserved else 0
    put = replace(put, is_retry=bool(running_job) and may_overfill)
    return replace(put, is_follow_up=claim, may_overfill=may_overfill, running_job=running_job)


def choose_checkpoint_operation(
    random: Random,
    tubes: Sequence[str],
    body: bytes,
    ids: Sequence[int],
    reserved: Sequence[o.JobAndToken],
) -> o.Checkpoint | o.Signal | o.Release:
    """Return a step, a child or a wait of a `reserved` job, or a write to one of the `ids`.

    There are few names, so that they collide. The body of a child is the name of its checkpoint.
    """
    name, body = random.choice("aabé"), random.choice((body, body, b""))
    if not reserved or random.random() < 0.2:
        id = random.choice(ids or [0])
        if random.random() < 0.15:
            return o.Checkpoint((id, 0), STEP + name, body, is_imported=True)
        return o.Signal(id, name, body)
    job, resets_attempts = random.choice(reserved), random.random() < 0.7
    match random.choice(("step", "child", "wait")):
        case "step":
            prefix = random.choice((STEP, STEP, SIGNAL))  # a timeout writes the signal
            return o.Checkpoint(job, prefix + name, body, None, resets_attempts, len(body))
        case "child":
            put = _choose_put(random, tubes, (CHILD + name).encode())
            return o.Checkpoint(
                job, CHILD + name, b"", replace(put, jobs=put.jobs[:1]), resets_attempts
            )
    prefix, seen = random.choice((SIGNAL, RESULT)), random.choice((0, 1, 2, 3, 10))
    delay_ms = random.choice((700, 8_000, ENDLESS_PAUSE_MS))
    return o.Release([job], delay_ms, None, True, o.Wakeup(prefix + name, seen, prefix == RESULT))


def choose_mailbox_operations(
    random: Random, tube: str, body: bytes, ids: Sequence[int], held: Job | None
) -> list[o.ConnectionOperation]:
    """Return operations on runs with unique keys, which their bodies start with.

    If the client has `held` a job, they can send it signals, store its steps, and end it.
    """
    key = f"run {random.randrange(4)}"
    if held and held.body.startswith(b"run ") and random.random() < 0.9:
        tube, key = held.tube, held.body[: len(key)].decode()
    unique = o.Unique(key, is_lasting=random.random() < 0.6)
    put = o.Put(tube, [o.NewJob(0, 0, 60_000, key.encode() + body)], unique=unique)
    id, name = random.choice(ids or [0]), random.choice("mmé")
    if held is None or random.random() < 0.5:
        retain_ms = random.choice((0, 1_500, 4_000, 60_000))
        policy = Policy(retain_ms=retain_ms, has_history=retain_ms > 0 and random.random() < 0.5)
        choices: tuple[o.ConnectionOperation, ...] = (
            *[put] * 3,
            replace(put, unique=o.Unique(key, replaces=True)),
            *[o.SetPolicies([PolicyChange(tube, policy)])] * 2,
            _choose_signal(random, id, name, body),
            o.Signal(id, name, body, replaces=random.randint(1, 2)),
        )
        return [random.choice(choices)]
    job, result = (held.id, held.token), random.choice((b"", body))
    step = random.choice((join(STEP, name, random.randint(1, 3)), MAILBOX + name))
    read = random.choice(({}, {name: 1}, {name: 1}, {"m": 2, "a": 1}, None))
    succeed: list[o.ConnectionOperation] = [o.DeleteAndPut(job, [put], result, "", read)]
    finish: list[o.ConnectionOperation] = [o.Delete([job], result, None, "", read)]
    ends: tuple[list[o.ConnectionOperation], ...] = (
        *[succeed] * 3,
        *[finish] * 2,
        [o.DeadLetter([job]), o.Signal(held.id, name, b"fixed", replaces=1, traits=b"t")],
        [],
    )
    return [
        *(_choose_signal(random, held.id, name, body) for _ in range(random.randrange(3))),
        o.Checkpoint(job, step, body, is_kept=random.random() < 0.7, traits=body[:2]),
        *random.choice(ends),
    ]


def _choose_signal(random: Random, id: int, name: str, body: bytes) -> o.Signal:
    key = random.choice(("", "x", "y"))
    value = random.choice((key.encode() or body, body))
    return o.Signal(id, name, value, random.random() < 0.8, key, traits=body[:1])


def vary_checkpoint_operation(
    random: Random, operation: o.ConnectionOperation, ids: Sequence[int]
) -> o.ConnectionOperation:
    """Return `operation`, or a race, a failed try, a kick or a cancellation in its place."""
    if isinstance(operation, o.Checkpoint | o.Signal):
        operation = replace(operation, traits=b"t" * (len(operation.body) % 3))
    if random.random() < 0.12:
        return random.choice((o.CancelJobs, o.KickJobs))([random.choice(ids or [0])])
    if isinstance(operation, o.Checkpoint) and operation.is_imported:
        return replace(operation, name=random.choice((operation.name, CANCEL)))
    if isinstance(operation, o.Checkpoint) and operation.child is None and random.random() < 0.3:
        return replace(operation, name=FAILURE + random.choice("aabé"))
    if not isinstance(operation, o.Release) or operation.until is None:
        return operation
    others = random.choice(((), (SIGNAL + "b",), (ERROR + "a", SIGNAL + "é")))
    child_ids = tuple(id for id in ids[-3:] if random.random() < 0.2)
    until = replace(operation.until, others=others, child_ids=child_ids)
    choices: list[o.ConnectionOperation] = [
        *[replace(operation, until=until)] * 4,
        o.Fail(operation.jobs, operation.delay_ms, "a try has failed", until=until),
        o.Fail(operation.jobs, lacks_room=True),
        o.Release(operation.jobs, is_unfinished=True),
    ]
    return random.choice(choices)


def choose_import(
    random: Random, tubes: Sequence[str], body: bytes, reserved: Sequence[o.JobAndToken]
) -> o.ConnectionOperation:
    """Return a put of buried jobs, a policy for them, or a step that is not started work."""
    put, buried = (replace(_choose_put(random, tubes, body), is_follow_up=False) for _ in range(2))
    buried = replace(buried, jobs=[replace(job, delay_ms=0) for job in buried.jobs], is_buried=True)
    if random.random() < 0.2:
        return o.SetPolicies([PolicyChange(put.tube, Policy(is_ordered=True, holds_on_dead=True))])
    if random.random() < 0.3:  # the first job of a group can hold it
        buried = replace(buried, group=f"new {random.randrange(20)}")
    if reserved and random.random() < 0.5:
        return o.DeleteAndPut(random.choice(reserved), [buried, put])
    return buried


def choose_key(random: Random) -> tuple[str, str]:
    """Return the tube and the key of a framework's result, or of the state of a chord."""
    kind = random.choice(("value ", "value ", "value ", "signal ", "chord-unlock-"))
    tube = f"{_STORE};chord-unlock-{random.randrange(4)}" if random.random() < 0.25 else _STORE
    return tube, f"{kind}{random.randrange(4)}"


def choose_record(random: Random, body: bytes, replaces_id: int = 0) -> o.Put | o.StoreResultRecord:
    """Return the operation with which a new or a released client stores a result record."""
    (tube, key), replaces = choose_key(random), random.random() < 0.7
    ttl_ms = random.choice((2_000, 600_000))
    if random.random() < 0.4:
        set_name = random.choice(("", "", "", "chord-unlock-0", "other"))
        return o.StoreResultRecord(
            tube, key, body, ttl_ms, not replaces, random.random() < 0.7, set_name, replaces_id
        )
    return o.Put(
        tube,
        [o.NewJob(0, RECORD_DELAY_S * 1_000, 60_000, body)],
        unique=o.Unique(key, replaces=replaces),
        ttl_ms=ttl_ms,
        is_pinned=random.choice((None, None, True, False)),
    )


def choose_task(random: Random, tube: str, body: bytes) -> o.Put:
    """Return the put of a job with link keys."""
    put = _choose_put(random, [tube], body)
    own, shared = (f"link {random.randrange(4)}" for _ in range(2))
    return replace(put, jobs=put.jobs[:1], link_keys=o.LinkKeys(_STORE, (own,), (shared,)))


def choose_children(
    random: Random, tubes: Sequence[str], body: bytes, parent: int
) -> list[o.ConnectionOperation]:
    """Return the operations that follow the put of a parent, which usually close it."""
    children = replace(_choose_put(random, tubes, body), parent=parent)
    close, cancel = o.CloseParents([parent]), o.CancelJobs([parent])
    ends: tuple[list[o.ConnectionOperation], ...] = ([close], [close], [close], [close, cancel], [])
    return [children, *random.choice(ends)]


def _choose_put(random: Random, tubes: Sequence[str], body: bytes) -> o.Put:
    ttr_ms = random.choice((1_500, 60_000))
    job = o.NewJob(random.choice((0, 1_000, 1_000)), random.choice(_DELAYS_MS), ttr_ms, body)
    return o.Put(
        random.choice(tubes),
        [job] * random.choice((1, 1, 3)),
        ttl_ms=random.choice((0, 0, 0, 0, 2_000)),
        group=random.choice(("a", "a", "b", "é", "")),
    )
