"""Two nodes apply the same random commands and changes of users.

One of them is restored from a snapshot after each entry. The work limits are low, so that much work
remains for later entries.
"""

import msgspec
import pytest

from raftd.lab.sim.checks.compare import describe_machine, describe_model
from raftd.lab.sim.model.queue import Model
from raftd.protocol.schema import commands as c
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.work_budget import COSTS
from tests.packages.server.jobs.auth.random_commands import RandomCommands, begin
from tests.packages.server.jobs.harness import NOW

SMALL = msgspec.structs.replace(COSTS, entry=400, commands=200, carryover=100)
ENTRIES = 120


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(12))
def test_a_restored_node_has_the_same_replies_and_state(seed):
    life, now_ms = RandomCommands(seed), NOW
    machine = StateMachine(SMALL)
    machine.level = FEATURE_LEVEL
    machine.apply(1, now_ms, c.encode_payload(c.OpenGateway(1, 1)))
    other = load(list(dump(machine)), machine=StateMachine(SMALL))
    granted = refused = 0
    for seq in range(1, ENTRIES):
        now_ms += life.random.choice((0, 1, 10, 500))
        commands = (
            begin() if seq == 1 else [life.command() for _ in range(life.random.randrange(1, 8))]
        )
        data = c.encode_payload(c.Batch(1, 1, seq, commands))
        one, two = (each.apply(each.applied_index + 1, now_ms, data) for each in (machine, other))
        assert one.replies == two.replies
        pieces = list(dump(other))
        assert pieces == list(dump(machine))
        other = load(pieces, machine=StateMachine(SMALL))
        assert other.digest() == machine.digest()
        names = [type(getattr(reply, "reply", reply)).__name__ for _, _, reply in one.replies]
        granted += sum(name in ("Reserved", "Jobs", "Pushed", "Inserted") for name in names)
        refused += names.count("NotAuthorized")
    assert granted > 0
    assert refused > 0


@pytest.mark.extended
@pytest.mark.parametrize("level", [7, 8, FEATURE_LEVEL])
@pytest.mark.parametrize("seed", range(3))
def test_the_model_of_the_simulator_has_the_same_replies_and_state(seed, level):
    life, now_ms = RandomCommands(seed), NOW
    machine, model = StateMachine(SMALL), Model(msgspec.structs.asdict(SMALL))
    payloads = [c.Features(level), c.OpenGateway(1, 1), c.Batch(1, 1, 1, begin())]
    payloads += [
        c.Batch(1, 1, seq, [life.command() for _ in range(life.random.randrange(1, 8))])
        for seq in range(2, ENTRIES)
    ]
    for index, payload in enumerate(payloads, 1):
        now_ms += life.random.choice((0, 1, 10, 500))
        data = c.encode_payload(payload)
        answers = msgspec.msgpack.encode(machine.apply(index, now_ms, data).replies)
        expected = msgspec.msgpack.encode(model.apply_entry(now_ms, data))
        assert msgspec.msgpack.decode(answers) == msgspec.msgpack.decode(expected)
        assert machine.work_units == model.work_units
        assert describe_machine(machine) == describe_model(model)
