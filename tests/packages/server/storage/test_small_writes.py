"""The writes of the log that may run in the reactor thread."""

import pytest

from raftd.server.storage.store import SMALL_WRITE_BYTES
from tests.packages.server.storage.harness import Machine, entry


@pytest.mark.parametrize(
    ("sizes", "term", "is_small"),
    [
        ([200], 1, True),
        ([200, 0], 1, True),
        ([0, 0], 1, False),  # entries that only fire timers
        ([SMALL_WRITE_BYTES], 1, False),
        ([200], 2, False),  # the new term is written, too
    ],
)
def test_only_small_writes_of_commands_may_block_the_reactor(sizes, term, is_small):
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    durable = machine.write(entry(2 + n, term, b"x" * size) for n, size in enumerate(sizes))
    assert durable
    assert machine.worker.was_small is is_small
