"""Positional fields keep their order in the log, in snapshots and in messages."""

from typing import get_args, get_type_hints

import msgspec
import pytest

from raftd.protocol.schema.levels import Since
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from tests.releases.structs import (
    Example,
    extends,
    field_names,
    find_problem,
    find_structs,
    make_example,
    read_examples,
)
from tests.releases.versions import RELEASED

EXAMPLES = read_examples()
STRUCTS = find_structs()


@pytest.mark.parametrize("name", sorted(EXAMPLES))
def test_a_struct_keeps_its_fields(name):
    assert name in STRUCTS, (
        f"{name} is gone; if it has a new name, rename it in recorded/structs.json"
    )
    problem = find_problem(STRUCTS[name], EXAMPLES[name])
    assert not problem, f"{name}: {problem}"


def is_recorded(name, level):
    """Return whether the example has all fields that the struct has at this feature level."""
    kind = STRUCTS[name]
    if getattr(kind, "since", 0) > level:
        return True
    notes = [
        note
        for hint in get_type_hints(kind, include_extras=True).values()
        for note in get_args(hint)
    ]
    newer = sum(isinstance(note, Since) and note.level > level for note in notes)
    return name in EXAMPLES and len(EXAMPLES[name].fields) >= len(field_names(kind)) - newer


def test_all_fields_are_recorded_unless_marked_as_unreleased():
    missing = [name for name in STRUCTS if not is_recorded(name, max(RELEASED))]
    assert not missing, f"run `python -m tests.releases.structs` for {', '.join(missing)}"


def test_every_struct_can_be_recorded():
    problems = {name: find_problem(kind, make_example(kind)) for name, kind in STRUCTS.items()}
    assert not any(problems.values()), problems


class Before(msgspec.Struct, array_like=True, tag=1):
    first: int
    second: int = 0


class Appended(Before, array_like=True, tag=1):
    third: str = ""


class Required(msgspec.Struct, array_like=True, tag=1):
    first: int
    second: int
    third: str


class Swapped(msgspec.Struct, array_like=True, tag=1):
    second: int
    first: int


class Removed(msgspec.Struct, array_like=True, tag=1):
    second: int


class Renamed(msgspec.Struct, array_like=True, tag=1):
    first: int
    other: int


@pytest.mark.parametrize(
    ("changed", "problem"),
    [
        (Before, ""),
        (Appended, ""),
        (Required, "the example cannot be decoded"),
        (Swapped, "field 'first' has moved from place 1 to 2"),
        (Removed, "field 'first' is gone"),
        (Renamed, "field 'second' at place 2 is 'other' now"),
    ],
)
def test_incompatible_changes_are_detected(changed, problem):
    example = Example({"first": 1, "second": 2}, msgspec.msgpack.encode(Before(1, 2)).hex())
    found = find_problem(changed, example)
    assert found.startswith(problem) if problem else not found


#: Pieces whose rows `dump` and `Loader` put together field by field, with a number for each field.
PIECES = {
    "_Head": [1, 900, 5000, [4, 70_000, 6000], 7, False, 6, 42, 43, 44, 45],
    "_Tubes": [2, [["default", 0, 0, 0, 0, 0], ["mail", 11, 9012, 13, 14, 15]]],
    "_Jobs": [3, [[1, 1, 21, 22, 23, b"24", 25, 0, 0, [0, 26], 27, 6, 1, 2, 1, 3]]],
    "_Policies": [24, 31, 32, 33, 34, [["mail", 30, [5], 35, 9036]]],
    "_PolicyRecords": [25, [[1, 1, 9051, False, "expired", 52, 53, "from", "key", 9054, True]]],
    "_Finished": [26, [[40, ["mail", 41, 42, 9043, b"44"]]]],
    "_Gateways": [5, [[3, 61, True, 62]]],
    "_User": [28, ["root", 71, [b"72", b"73"], [["read", "a*", True]], [["ci", [b"74", 75, 76]]],
              [7, 8, 9, 6], 77, 78]],
    "_Directories": [16, [[3, b"disk"]]],
    "_Topics": [11, ["mail"]],
    "_Owners": [31, [["mail", "root"]]],
    "_Keys": [12, [["key", [81, b"82", 83, 84]]]],
    "_End": [10],
}  # fmt: skip


def check_fields(piece, loaded, **expected):
    """Check the fields of an object that was loaded from a piece of a snapshot."""
    for name, value in expected.items():
        found = getattr(loaded if hasattr(loaded, name) else loaded.activity, name)
        assert found == value, (
            f"raftd.server.jobs.snapshot.read.{piece}: {name} is {found} now, it was {value}"
        )


def test_rows_of_a_snapshot():
    machine = load(map(msgspec.msgpack.encode, PIECES.values()))
    check_fields("_Head", machine, applied_index=900, now_ms=5000, settings_index=7, level=6)
    check_fields("_Head", machine, last_id=42, last_token=43, total_jobs=44, job_timeouts=45)
    tube = machine.tubes["mail"]
    check_fields("_Tubes", tube, pause_ms=11, pause_until_ms=9012)
    check_fields("_Tubes", tube, total_jobs=13, cmd_delete=14, cmd_pause_tube=15)
    check_fields("_Policies", tube, version=30, bucket_full_us=35, limited_until_ms=9036)
    check_fields(
        "_Jobs",
        machine.jobs[1],
        id=1,
        tube=tube,
        pri=21,
        delay_ms=22,
        ttr_ms=23,
        body=b"24",
        created_ms=25,
        state=JobState.READY,
        deadline_ms=0,
        holder=(0, 26),
        token=27,
        reserves=6,
        timeouts=1,
        releases=2,
        buries=1,
        kicks=3,
    )
    check_fields("_Policies", machine.policies, last_version=31, died=32, expired=33, dropped=34)
    check_fields("_Gateways", machine.gateways[3], incarnation=61, is_open=True, seq=62)
    user = machine.access.users["root"]
    check_fields("_User", user, since=71, jobs_refilled_us=77, bytes_refilled_us=78)
    assert [*user.tokens] == ["ci"]
    assert machine.declarations == {"mail": "root"}
    for (name, piece), written in zip(PIECES.items(), dump(machine), strict=True):
        row = msgspec.msgpack.decode(written)
        assert extends(row, piece), (
            f"raftd.server.jobs.snapshot.read.{name}: {piece} is written as {row} now"
        )
