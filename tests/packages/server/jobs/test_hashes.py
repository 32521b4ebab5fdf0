"""The hashes by which nodes compare their states."""

from zlib import crc32

import pytest
from msgspec.structs import replace

from raftd.common.limits import MIN_STORED_BODY_BYTES
from raftd.protocol.schema import commands as c
from raftd.server.jobs.model.job import StoredBody
from raftd.server.jobs.snapshot.hashes import compute_digest, summarize
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from tests.packages.server.jobs.harness import Queue, put
from tests.support.levels import COMPARISON_LEVEL

LARGE = bytes(MIN_STORED_BODY_BYTES)


def hashes(machine):
    return summarize(machine).hex(), [*compute_digest(machine)][-1].hex()


@pytest.fixture
def machine():
    queue = Queue(COMPARISON_LEVEL)
    queue.do(put(), put(body=LARGE), put(delay=5_000), c.Reserve(1, 0))
    for tube in ("mail", "images"):
        queue.do(c.Declare(1, tube), c.Use(1, tube), put(body=tube.encode()))
    return queue.machine


def test_hashes_do_not_depend_on_the_version(machine):
    """Nodes of all versions compare these values: they are fixed once the level is released."""
    assert hashes(machine) == (
        "8b7b95826195762faed9982ed7860832",
        "98386e58625d03b0ccb7c3f7b320a0ef",
    )


@pytest.mark.parametrize("piece_bytes", [1, 100_000])
def test_hashes_do_not_depend_on_restarts(machine, piece_bytes):
    assert hashes(load(dump(machine, piece_bytes))) == hashes(machine)


def test_hashes_do_not_depend_on_the_order_of_tables(machine):
    before = hashes(machine)
    machine.tubes = dict(reversed(machine.tubes.items()))
    machine.declarations = dict(reversed(machine.declarations.items()))
    assert hashes(machine) == before


def test_hashes_do_not_depend_on_local_data(machine):
    before = hashes(machine)
    machine.bodies.move(machine.jobs[2], StoredBody(7, 0, len(LARGE), crc32(LARGE)))
    machine.tracking.endings.inherited[99] = ("mail", "done")
    machine.work_units += 1
    assert hashes(machine) == before


@pytest.mark.parametrize(
    "change",
    [
        lambda machine: setattr(machine.jobs[1], "body", b"c"),
        lambda machine: setattr(machine.jobs[2], "body", b"x" + LARGE[1:]),
        lambda machine: setattr(machine.jobs[3], "ttr_ms", 1),
        lambda machine: setattr(machine.jobs[4], "tube", machine.tubes["images"]),
        lambda machine: machine.declarations.pop("mail"),
        lambda machine: setattr(machine, "settings", replace(machine.settings, max_job_size=1)),
    ],
)
def test_digest_covers_what_the_summary_omits(machine, change):
    summary, digest = hashes(machine)
    change(machine)
    assert hashes(machine)[0] == summary
    assert hashes(machine)[1] != digest
