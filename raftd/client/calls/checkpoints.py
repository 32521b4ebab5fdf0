"""Calls that write and read the checkpoints of a job and send signals, and the waits of a job."""

from collections.abc import Callable
from math import ceil

from msgspec.structs import replace

from raftd.client.calls import arguments, jobs
from raftd.client.calls.base import AwaitedJob, Call, Page
from raftd.client.calls.tracing import trace_put
from raftd.client.calls.workflows import Successor, to_puts
from raftd.client.errors import KeyReused, NotFound, Refused, TooLarge, TubeFull
from raftd.client.results import CheckpointInfo
from raftd.client.verdicts import Suspended
from raftd.common.limits import ENDLESS_PAUSE_MS, MAX_JOURNAL_BYTES, MAX_STEP_NAME_LENGTH
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.replies import Checkpointed as Checkpointed
from raftd.protocol.wire import client as w
from raftd.protocol.wire.client import StepValuesFound as StepValuesFound

_TOO_LARGE = (
    "is too large for max_job_size, or the job's checkpoints have reached their limit of "
    f"{MAX_JOURNAL_BYTES >> 20} MiB; store large data elsewhere, and continue a long loop in a new "
    "job"
)
#: More checkpoints than a job can have.
_BEYOND_ALL = MAX_JOURNAL_BYTES


def write(
    job: operations.JobAndToken,
    name: str,
    body: bytes,
    resets_attempts: bool,
    run_s: float = 0,
    is_kept: bool = False,
    successor: Successor | None = None,
) -> Call[Checkpointed]:
    """Store a value or put a child for a reserved job. The call raises StaleToken or TooLarge.

    Only the node validates a value's checkpoint, because its step has already checked the name.
    """
    child = None if successor is None else to_puts([successor])[0]
    run_ms, traits = round(run_s * 1000), arguments.traits(body)
    checkpoint = operations.Checkpoint(
        job, name, bytes(body), child, resets_attempts, run_ms, False, is_kept, traits
    )

    def reject(reply: object) -> None:
        if isinstance(reply, r.NotFound):
            raise jobs.stale_token(*job)
        if isinstance(reply, r.TubeFull) and child is not None:
            raise TubeFull(f"tube {child.tube!r} is full (policy limit reached)")
        if isinstance(reply, r.JobTooBig):
            size_bytes = len(body if successor is None else successor.body)
            raise TooLarge(f"the value of {size_bytes:,} bytes {_TOO_LARGE}")

    call: Call[Checkpointed] = Call(
        checkpoint, Checkpointed, lambda reply: reply, reject, is_checked=child is None
    )
    return call if child is None else trace_put(call)


def suspend(job: operations.JobAndToken, until: operations.Wakeup, delay_s: float) -> Suspended:
    """Return the verdict for a job that waits between its steps."""
    release = operations.Release([job], to_delay_ms(delay_s), None, True, until)
    return Suspended(f"awaits {', '.join((until.name, *until.others))}", release)


def to_delay_ms(delay_s: float) -> int:
    """Return the delay of a suspension. `delay_s` can be negative or infinite."""
    return ceil(min(max(0, delay_s * 1000), ENDLESS_PAUSE_MS))


def postpone(job: operations.JobAndToken, reason: str) -> Suspended:
    """Return the verdict for a job whose steps cannot begin. The attempt does not count."""
    return Suspended(reason, operations.Fail([job], error=reason, lacks_room=True))


def send_signal(
    id: int, name: str, body: bytes, repeats: bool, key: arguments.Key | None
) -> Call[bool]:
    text = "" if key is None else arguments.key("key", key)
    name = arguments.text("name", name)
    traits = arguments.traits(body)
    signal = operations.Signal(jobs.check_id(id), name, bytes(body), bool(repeats), text, 0, traits)
    missing = f"job {id} does not exist, or has ended too long ago"
    return Call(signal, Checkpointed, lambda reply: reply.is_stored, _reject(signal, missing))


def replace_signal(id: int, name: str, body: bytes, number: int) -> Call[None]:
    name, number = arguments.text("name", name), arguments.count("number", number, 1 << 30)
    signal = operations.Signal(jobs.check_id(id), name, body, replaces=number)
    missing = f"job {id} is neither dead nor buried, or has no value {number} of signal {name!r}"
    return Call(signal, Checkpointed, lambda reply: None, _reject(signal, missing))


def _reject(signal: operations.Signal, missing: str) -> Callable[[object], None]:
    def reject(reply: object) -> None:
        if isinstance(reply, r.NotFound):
            raise NotFound(missing)
        if isinstance(reply, r.KeyReused):
            raise KeyReused(f"the key {signal.key!r} was already used for another value")
        if isinstance(reply, r.JobTooBig):
            limit = "; a mailbox can fill only half of that limit" * signal.repeats
            raise TooLarge(f"the signal of {len(signal.body):,} bytes {_TOO_LARGE}{limit}")

    return reject


def read(
    job: int, after: int, body_bytes: int | None = None, includes_history: bool = False
) -> Call[Page[CheckpointInfo, int]]:
    """Read the checkpoints that follow the first `after`. The call raises NotFound."""
    job = jobs.check_id(job)

    def convert(reply: w.CheckpointsFound) -> Page[CheckpointInfo, int]:
        if reply.checkpoints is None:
            raise NotFound(f"job {job} does not exist, or the user may not read its tube")
        count = after + len(reply.checkpoints)
        return list(map(_convert, reply.checkpoints)), count if count < reply.total else None

    return Call(
        lambda id: w.CheckpointsRequest(id, job, after, body_bytes, includes_history),
        w.CheckpointsFound,
        convert,
    )


def ask_to_stay(job: operations.JobAndToken) -> Call[tuple[bool, int]]:
    """Read whether a job may stay reserved during a short wait, and its number of checkpoints."""
    return Call(
        lambda id: w.CheckpointsRequest(id, job[0], _BEYOND_ALL, token=job[1]),
        w.CheckpointsFound,
        lambda reply: (reply.may_stay, reply.total),
    )


def _convert(found: w.CheckpointInfo) -> CheckpointInfo:
    times_s = found.age_ms / 1000, found.run_ms / 1000
    return CheckpointInfo(found.name, *times_s, found.size_bytes, found.body, found.traits)


def read_step(job: int, name: str, after: int) -> Call[w.StepValuesFound]:
    """Read the next values of a step. The call raises NotFound."""
    job, name = jobs.check_id(job), arguments.text("name", name)
    if not 0 < len(name) <= MAX_STEP_NAME_LENGTH:
        raise Refused(f"name must be 1 to {MAX_STEP_NAME_LENGTH} characters long")
    if type(after) is not int or not -1 <= after < 1 << 32:
        raise Refused(f"after must be a number of values, or -1, not {after!r:.60}")

    def convert(reply: w.StepValuesFound) -> w.StepValuesFound:
        if reply.values is None:
            raise NotFound(f"job {job} does not exist, has ended too long ago, or may not be read")
        values = map(arguments.with_traits, reply.values, reply.traits, strict=True)
        return replace(reply, values=list(values))

    return Call(lambda id: w.StepValuesRequest(id, job, name, after), w.StepValuesFound, convert)


def wait_for_step(job: int, name: str, after: int, timeout_s: float | None) -> Call[None]:
    """Wait for a value of a step, or for the end of its job. The call raises TimedOut."""
    awaited = AwaitedJob(w.AwaitedStep(job, name, max(0, after)))
    return Call(awaited, w.Waited, lambda reply: None, wait_s=timeout_s)
