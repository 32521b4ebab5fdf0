"""Groups and parent jobs in the output of the commands that read a data directory."""

import pytest

from raftd.cli.offline.job_events import _DESCRIPTIONS, read_report
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.raft.membership import encode
from raftd.raft.messages import Configuration, Entry, EntryKind
from raftd.server.backups.directory_state import DirectoryState
from raftd.server.backups.new_directory import find_warnings
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.storage.filesystem import RealFileSystem
from tests.packages.server.backups.harness import invoke, write_entries
from tests.packages.server.jobs.harness import JOB, NOW, Policies

OPERATIONS = [
    o.Put("albums", [JOB], open_ms=60_000),
    o.Put("resize", [JOB], parent=1, group="acme"),
    o.CloseParents([1]),
    o.Reserve(["resize"]),
    o.DeleteAndPut((2, 1), [o.Put("upload", [JOB])]),
    o.Put("albums", [JOB], open_ms=1),
    o.Put("index", [JOB], unique=o.Unique("key")),
    o.Put("index", [JOB], unique=o.Unique("key", replaces=True), group="bolt"),
    o.Put("albums", [JOB], open_ms=60_000),
    o.Put("resize", [JOB], parent=6),
    o.Put("mail", [JOB]),
    o.Reserve(["mail"]),
    o.DeadLetter([(8, 2)], "no address"),
]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    batches = [c.Batch(1, 1, seq, [c.Perform(1, what)]) for seq, what in enumerate(OPERATIONS, 1)]
    entries = [Entry(1, 1, NOW, EntryKind.CONFIG, encode(Configuration(b"i" * 16, (1,))))]
    for index, payload in enumerate([c.Features(FEATURE_LEVEL), c.OpenGateway(1, 1), *batches], 2):
        entries.append(Entry(1, index, NOW + index, EntryKind.BATCH, c.encode_payload(payload)))
    path = tmp_path_factory.mktemp("workflows") / "1"
    write_entries(path, [entries])
    return str(path)


@pytest.mark.parametrize(
    ("id", "event", "ending"),
    [
        (1, 0, "waiting for other jobs in 'albums'; open for children"),
        (1, 1, "wait ended; ready in 'albums'; children: 1 of 1 ended (1 done)"),
        (2, 0, "ready in 'resize'; group 'acme'; child of job 1"),
        (2, 2, "deleted by client 1 of node 1"),
        (3, 0, "ready in 'upload'"),
        (4, 1, "removed: it was not closed in time, or its tube expired"),
        (5, 1, "ready in 'index'; group 'bolt'"),
        (8, 3, "declared dead; dead in 'mail'"),
    ],
)
def test_job_events_show_groups_parents_and_waits(directory, id, event, ending):
    assert read_report(RealFileSystem(), directory, id).events[event].description.endswith(ending)


def test_rescue_names_the_parents_of_dropped_children(directory, monkeypatch, tmp_path):
    monkeypatch.setattr(DirectoryState, "_verify_old_files", lambda self, files: {3, 7})
    result = invoke("backup", tmp_path / "backup", "--directory", directory, "--drop-damaged-jobs")
    assert result.exit_code == 0
    assert "count as removed in job 6\n" in result.stderr


def test_new_cluster_warns_about_open_parents():
    queue = Policies()
    for _ in range(3):
        queue.request(o.Put("albums", [JOB], open_ms=60_000))
    queue.request(o.CloseParents([1]))
    (warning,) = find_warnings(queue.machine)
    assert warning.startswith("jobs 2-3: a parent that was still open may lack children")


def test_each_kind_of_event_has_a_description():
    assert _DESCRIPTIONS.keys() == set(JobEventKind)
