"""`raftd bench layers`: CPU time per operation for each layer in isolation.

The result is the best of several runs. It is reported in µs, and as the number of additions that a
plain Python loop performs in the same time. The baseline is stored as a number of additions, which
depends less on the machine.
"""

import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from random import Random

import msgspec
from rich import box
from rich.console import Console
from rich.table import Table

from raftd.common.limits import LIMITS, MAX_JOB_BYTES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema.replies import Inserted, Reserved
from raftd.protocol.wire import peer
from raftd.protocol.wire.frames import FrameDecoder
from raftd.protocol.wire.line import LineParser
from raftd.raft.core import Raft
from raftd.raft.log import Log
from raftd.raft.messages import AppendEntries, Configuration, Entry, EntryKind, Message
from raftd.raft.ready import HardState
from raftd.raft.state import RaftConfig
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.work_budget import COSTS, WorkBudget
from raftd.server.node.gateway.batches import Gateway
from raftd.server.storage.segment_format import encode_batch

BASELINE = Path(__file__).with_name("layers.json")
_RUNS = 7
_BODY = b"x" * 200
#: Commands per batch; typical of 64 clients that each put jobs sequentially.
_BATCH = 32
_BATCHES = 200
_ADDITIONS = 1_000_000
_NODES = (1, 2, 3)

#: A function that benchmarks one layer and returns the number of operations performed.
Layer = Callable[[], int]


def _run_parser() -> int:
    """Parse put commands, feeding them to the parser one at a time."""
    parser = LineParser(MAX_JOB_BYTES)
    line = b"put 0 0 3600 200\r\n%b\r\n" % _BODY
    for _ in range(_BATCH * _BATCHES):
        parser.feed(line)
        assert parser.next_request() is not None
    return _BATCH * _BATCHES


def _run_gateway() -> int:
    """Collect puts from `_BATCH` sessions into batches, and deliver the replies."""
    machine = _machine_with_gateway()
    row = machine.gateways[1]
    gateway = Gateway(1, 1, 500, WorkBudget(), COSTS, LIMITS)
    gateway.collect(0)
    gateway.applied(machine, 0)
    sessions = [gateway.open_session(lambda: None) for _ in range(_BATCH)]
    replies: list[object] = []
    for seq in range(1, _BATCHES + 1):
        for session in sessions:
            session.submit(
                c.Put(session.number, 0, 0, 60_000, _BODY),
                lambda reply, index: replies.append(reply),
            )
        assert len(gateway.collect(0)) == 1
        for session in sessions:
            session.reply_received(Inserted(seq), seq)
        row.seq = seq
        gateway.applied(machine, 0)
    return len(replies)


def _encode_puts(seq: int) -> bytes:
    puts: list[c.Command] = [
        c.Put(session, 0, 0, 60_000, _BODY) for session in range(1, _BATCH + 1)
    ]
    return c.encode_payload(c.Batch(1, 1, seq, puts))


def _run_codec() -> int:
    """Encode AppendEntries messages of one batch each, then decode the resulting stream."""
    decoder = FrameDecoder()
    decoder.raise_size_limit()
    for seq in range(1, _BATCHES + 1):
        entry = Entry(1, seq, seq, EntryKind.BATCH, _encode_puts(seq))
        decoder.feed(peer.encode(AppendEntries(1, seq - 1, 1, (entry,), 0, seq, 0, 1, 0)))
        body = decoder.next_frame()
        assert body is not None
        message = peer.decode(body)
        assert isinstance(message, AppendEntries)
        assert c.decode_payload(message.entries[0].data) is not None
    return _BATCH * _BATCHES


def _machine_with_gateway() -> StateMachine:
    machine = StateMachine()
    machine.apply(1, 1, c.encode_payload(c.OpenGateway(1, 1)))
    return machine


def _apply_puts() -> int:
    """Apply puts to the state machine."""
    machine = _machine_with_gateway()
    for seq in range(1, _BATCHES + 1):
        machine.apply(seq + 1, seq + 1, _encode_puts(seq))
    return machine.total_jobs


def _apply_cycles() -> int:
    """Apply puts, reserves and deletes to the state machine."""
    machine = _machine_with_gateway()
    index = 1

    def apply(commands: list[c.Command]) -> list[object]:
        nonlocal index
        index += 1
        return [
            reply
            for _, _, reply in machine.apply(
                index, index, c.encode_payload(c.Batch(1, 1, index - 1, commands))
            ).replies
        ]

    numbers = range(1, _BATCH + 1)
    for _ in range(_BATCHES):
        apply([c.Put(number, 0, 0, 60_000, _BODY) for number in numbers])
        reserved = apply([c.Reserve(number, None) for number in numbers])
        apply(
            [
                c.Delete(number, reply.id)
                for number, reply in zip(numbers, reserved, strict=True)
                if isinstance(reply, Reserved)
            ]
        )
    assert not machine.jobs
    return _BATCH * _BATCHES


def _run_raft() -> int:
    """Replicate entries between three Raft cores without disks, from proposal to commit."""
    configuration = Configuration(b"c" * 16, _NODES)
    cores = {
        node: Raft(RaftConfig(node, 25, 5), configuration, Log(), HardState(), 1, Random(node))
        for node in _NODES
    }
    messages: deque[tuple[int, int, Message]] = deque()

    def deliver_all() -> None:
        """Deliver messages until all cores are idle."""
        has_messages = True
        while has_messages:
            has_messages = False
            for node, core in cores.items():
                if not core.has_work():
                    continue
                has_messages = True
                ready = core.ready()
                if ready.persist is not None:
                    core.persisted(ready.persist.number)
                messages.extend(
                    (node, to, message)
                    for to, message in (*ready.send_now, *ready.send_after_persist)
                )
                if ready.apply:
                    core.applied(ready.apply[-1].index)
            while messages:
                sender, to, message = messages.popleft()
                cores[to].step(sender, message)

    for core in cores.values():
        core.set_time(1, 1)
    cores[1].election.campaign("benchmark")
    deliver_all()
    data = _encode_puts(1)
    for _ in range(_BATCHES):
        cores[1].propose([(EntryKind.BATCH, data)])
        deliver_all()
    assert cores[1].log.commit_index >= _BATCHES
    return _BATCHES


def _encode_records() -> int:
    """Encode entries as log records."""
    data = _encode_puts(1)
    chain = 0
    for index in range(1, _BATCHES + 1):
        _, chain = encode_batch(b"x" * 8, 0, chain, [Entry(1, index, index, EntryKind.BATCH, data)])
    return _BATCHES


LAYERS: dict[str, Layer] = {
    "parser, per put": _run_parser,
    "session and gateway, per put": _run_gateway,
    "codec, per put": _run_codec,
    "state machine, per put": _apply_puts,
    "state machine, per cycle": _apply_cycles,
    "raft, per entry on three nodes": _run_raft,
    "log records, per entry": _encode_records,
}


def _time_loop() -> float:
    began = time.process_time()
    total = 0
    for number in range(_ADDITIONS):
        total += number
    return time.process_time() - began


def _time_layer(layer: Layer) -> float:
    times = []
    for _ in range(_RUNS):
        began = time.process_time()
        count = layer()
        times.append((time.process_time() - began) / count)
    return min(times)


def measure() -> dict[str, tuple[float, float]]:
    """Return each layer's time per operation, in µs and as a multiple of one Python addition."""
    addition_s = min(_time_loop() for _ in range(_RUNS)) / _ADDITIONS
    return {
        name: (seconds * 1e6, seconds / addition_s)
        for name, layer in LAYERS.items()
        for seconds in [_time_layer(layer)]
    }


def run(save: bool, console: Console) -> None:
    """Measure all layers and print a comparison with the baseline.

    With `save`, the results become the new baseline.
    """
    measured = measure()
    baselines = (
        msgspec.json.decode(BASELINE.read_bytes(), type=dict[str, float])
        if BASELINE.exists()
        else {}
    )
    table = Table(
        caption="CPU time per operation, in µs and relative to one addition in a Python loop.",
        box=box.SIMPLE,
    )
    table.add_column("layer", no_wrap=True)
    for heading in ("µs", "additions", "baseline", "ratio"):
        table.add_column(heading, no_wrap=True, justify="right")
    for name, (us, additions) in measured.items():
        baseline = baselines.get(name)
        table.add_row(
            name,
            f"{us:.2f}",
            f"{additions:.0f}",
            f"{baseline:.0f}" if baseline else "–",
            f"{additions / baseline:.2f}" if baseline else "–",
        )
    console.print(table)
    if save:
        baselines_to_save = {name: round(additions, 1) for name, (_, additions) in measured.items()}
        BASELINE.write_bytes(msgspec.json.format(msgspec.json.encode(baselines_to_save)) + b"\n")
