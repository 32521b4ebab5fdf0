"""The invariants of keys that must outlast something: a flood of puts (I78), and a job (I82)."""

from itertools import count

from raftd.lab.sim.checks.final.draining import Application
from raftd.lab.sim.checks.records import require
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.server.jobs.machine import StateMachine

_LEVEL = 13
_PROTECTION_MS = 300_000
_ROOM_BYTES = 40_000
_TUBE = "keys"
_JOBS = [o.NewJob(1, 0, 60_000, b"")]


def check_keys(original: StateMachine) -> None:
    if original.level >= _LEVEL:
        application = Application(original)
        _check_unique_key_of_successor(application)
        _check_chosen_keys(application)


def _check_unique_key_of_successor(application: Application) -> None:
    own, other = (o.Put(_TUBE, _JOBS, unique=o.Unique(key)) for key in ("own", "other"))
    application.perform(own)
    (job,) = application.perform(o.Reserve([_TUBE])).jobs
    application.perform(other)
    reply = application.perform(o.DeleteAndPut((job.id, job.token), [other]))
    require(reply == r.KeyReused(), "I82", f"a successor with another job's key has got {reply}")
    successor = application.perform(o.DeleteAndPut((job.id, job.token), [own]))
    is_held = application.perform(own) == r.InsertedMany(successor.first, 1, True)
    require(is_held and successor.first != job.id, "I82", "a successor lacks the key of its job")


def _check_chosen_keys(application: Application) -> None:
    machine, numbers = application.machine, count()
    application.wait(_PROTECTION_MS + 1_000)
    application.apply(c.MemoryLimit(limit_bytes := machine.usage.queue_bytes + _ROOM_BYTES, 1))

    def put(key: str, is_chosen: bool) -> object:
        return application.perform(o.Put(_TUBE, [], key, is_key_chosen=is_chosen))

    chosen: list[str] = []
    while type(put(key := f"chosen {next(numbers)}", True)) is r.InsertedMany:
        chosen.append(key)
        require(600 * len(chosen) <= limit_bytes // 4, "I78", "chosen keys exceed their share")
    application.wait(_PROTECTION_MS - 5_000)
    evicted = machine.kept.evicted["key"]
    while machine.kept.evicted["key"] == evicted:
        reply = put(f"generated {next(numbers)}".ljust(250), False)
        require(type(reply) is r.InsertedMany, "I78", f"a put with another key has got {reply}")
    lost = [key for key in chosen if not getattr(put(key, True), "is_repeat", False)]
    require(bool(chosen) and not lost, "I78", f"the chosen keys {lost} were evicted")
    application.wait(6_000)
    require(type(put("later", True)) is r.InsertedMany, "I78", "keys are protected for too long")
