"""Data directories that are written without a node, and commands that run in this process."""

import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from click.testing import CliRunner, Result

from raftd.cli.main import main
from raftd.common.limits import Limits
from raftd.protocol.schema import commands as c
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.raft.membership import encode
from raftd.raft.messages import Configuration, Entry, EntryKind, MemberAddress
from raftd.server.jobs.model.job import StoredBody
from raftd.server.jobs.snapshot.read import load
from raftd.server.storage.bodies import body_path
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.snapshots import SnapshotReader
from raftd.server.storage.vote import Identity
from raftd.testing.local_cluster import free_ports
from tests.packages.server.jobs.harness import NOW, put
from tests.packages.server.storage.harness import Machine, new_store

BODY_BYTES = 20_000


def body(id: int) -> bytes:
    return Random(id).randbytes(BODY_BYTES)


def write_entries(directory: Path, batches: list[list[Entry]]) -> None:
    """Create the data directory of node 1 with these batches, in segments of 1 MB."""
    machine = Machine(limits=Limits(segment_bytes=1_000_000))
    machine.store = new_store(machine, RealFileSystem(), str(directory), Identity(1, "t", (1,)), 1)
    machine.store.open()
    for batch in batches:
        machine.write(batch)
    machine.store.close(lambda: None)


def write_jobs(directory: Path, count: int, level: int = FEATURE_LEVEL) -> None:
    """Create a data directory whose log puts the jobs from 1 to `count`."""
    payloads = [
        c.Features(level),
        c.OpenGateway(1, 1),
        *(c.Batch(1, 1, id, [put(body=body(id))]) for id in range(1, count + 1)),
    ]
    entries = [Entry(1, 1, NOW, EntryKind.CONFIG, encode(Configuration(b"i" * 16, (1,))))]
    for index, payload in enumerate(payloads, 2):
        entries.append(Entry(1, index, NOW, EntryKind.BATCH, c.encode_payload(payload)))
    write_entries(directory, [entries[first : first + 5] for first in range(0, len(entries), 5)])


def free_address() -> MemberAddress:
    return MemberAddress("127.0.0.1", free_ports(1)[0])


def load_jobs(data: Path):
    (snapshot,) = data.glob("1/snap/*")
    return load(SnapshotReader(RealFileSystem(), str(snapshot)).pieces()).jobs


def find_file(data: Path, stored: StoredBody) -> Path:
    return Path(body_path(str(data / "1/bodies"), stored.file))


def read_jobs(data: Path) -> dict[int, bytes]:
    """Return the bodies of the jobs in the snapshot."""
    bodies = {id: job.body for id, job in load_jobs(data).items()}
    for id, stored in bodies.items():
        if isinstance(stored, StoredBody):
            bodies[id] = find_file(data, stored).read_bytes()[stored.offset :][: len(stored)]
    return bodies


def invoke(*arguments: object) -> Result:
    """Run a `raftd` command in this process."""
    return CliRunner().invoke(main, [*map(str, arguments)], catch_exceptions=False)


@contextmanager
def memory_below(max_bytes: int) -> Iterator[None]:
    """Expect that the body never has `max_bytes` allocated."""
    tracemalloc.start()
    try:
        yield
        _, peak_bytes = tracemalloc.get_traced_memory()
        assert peak_bytes < max_bytes, f"{peak_bytes} bytes were allocated"
    finally:
        tracemalloc.stop()
