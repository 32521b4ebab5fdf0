"""The commands that inspect a data directory do not read its log into memory."""

import json
from itertools import chain

import pytest

from raftd.cli.offline import log_dump
from raftd.cli.support.directory_options import open_file_system
from tests.packages.server.backups.harness import invoke, memory_below, write_entries, write_jobs
from tests.packages.server.storage.harness import entry


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """Return the parent of a data directory with 6 MB of jobs, and that of a small one."""
    large, small = tmp_path_factory.mktemp("large"), tmp_path_factory.mktemp("small")
    write_jobs(large / "1", 300)
    write_jobs(small / "1", 1)
    return large, small


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("log list", "303"),
        ("log verify", "OK"),
        ("log dump --from 303", "303  term 1"),
        ("job 1", "20000 bytes"),
        ("recover", "intact up to entry 303 (term 1)"),
    ],
)
def test_log_is_not_read_into_memory(data, command, expected):
    large, small = data
    invoke(*command.split(), "--data", small)  # imports the modules
    with memory_below(1_000_000):
        result = invoke(*command.split(), "--data", large)
    assert (result.exit_code, expected in result.stdout) == (0, True)


def test_dump_marks_replaced_entries(tmp_path):
    batches = [[(1, 1), (2, 1), (3, 1), (4, 1)], [(3, 2), (4, 2)], [(2, 3)], [(3, 3), (4, 4)]]
    write_entries(tmp_path / "1", [[entry(*pair) for pair in batch] for batch in batches])
    rows = json.loads(invoke("log", "dump", "--json-array", "--data", tmp_path).stdout)
    assert [(row["entry"], row["term"]) for row in rows] == list(chain(*batches))
    assert [row["replaced"] for row in rows] == [False, *[True] * 5, False, False, False]


def test_dump_continues_after_the_node_has_purged_its_log(tmp_path):
    write_jobs(tmp_path / "1", 60)
    entries = log_dump.dump(open_file_system(), str(tmp_path / "1"), log_dump.Filter())
    assert next(entries).entry.index == 1
    for segment in tmp_path.glob("1/log/*"):
        segment.unlink()
    assert [dumped.entry.index for dumped in entries] == list(range(2, 64))
