"""The rows of a timeline, from the checkpoints and the state of a job."""

import pytest
from msgspec.structs import replace

from raftd.protocol.schema.replies import Children
from raftd.protocol.wire.client import CheckpointInfo, JobInfo
from raftd.protocol.wire.timeline import build_timeline

JOB = JobInfo(7, "orders", "ready", 0, 100_000, *[0] * 10, "", b"")
DEAD = {"state": "buried", "death": "attempts"}
CRASH = "the worker has disconnected"
RETRY = '{"error":"OSError: down","kind":"OSError","delay_ms":5}'
FINAL = '{"error":"OSError: down","kind":"OSError"}'


def build(stored, children=None, **fields):
    """Return the rows for checkpoints that are given as `NAME=VALUE`, one second apart."""
    checkpoints = []
    for second, each in enumerate(stored, 1):
        name, _, value = each.partition("=")
        body = value.encode()
        checkpoints.append(CheckpointInfo(name, 100_000 - 1000 * second, 0, len(body), body[:200]))
    if children:
        fields["children"] = Children(False, 2, 0, 0, 1, 1, 0, 0, 0)
    return build_timeline(replace(JOB, **fields), checkpoints, (children or {}).get)


def describe(row):
    name = row.name + f"#{row.number}" * (row.number > 1) + f"/{row.attempt}" * bool(row.attempt)
    return " ".join(filter(None, (name, row.kind, row.state, row.value)))


CASES = {
    "repeated names": (
        ["step:a=1", "deadline:a2=5", "signal:a2", "step#2:a=2"],
        {"failures": 1, "error": 'step "a": down'},
        ["a step done 1", "a2 wait elapsed", "a#2 step done 2", "a#3 step failed down"],
    ),
    "an error before the last step": (
        ["step:a=1"],
        {"error": 'step "a": down'},
        ["a step done 1"],
    ),
    "tries": (
        ["start/1:a", f"error/1:a={RETRY}", "start/2:a", "keep:a", "step:a=1"],
        {},
        ["a/1 step failed OSError: down", "a/2 step done 1"],
    ),
    "a backoff": (
        [f"error#2/1:a={RETRY}"],
        {"awaits": "error#2/1:a", "error": 'step "a": OSError: down'},
        ["a#2/1 step failed OSError: down", "a#2/2 step waiting for its next try"],
    ),
    "a poll": (
        ["start/1:a", 'error/1:a={"snoozed":true}'],
        {"awaits": "step:a"},
        ["a step waiting for its next try"],
    ),
    "a handled failure": (
        [f"error/1:a={FINAL}", f"failure:a={FINAL}"],
        {},
        ["a step handled OSError: down"],
    ),
    "a long error": (
        ['error/1:a={"error":"' + "x" * 188 + '\\u00e9"}'],
        {},
        [f"a step failed {'x' * 188}…"],
    ),
    "a running step": (["start/1:a"], {"state": "reserved"}, ["a step running"]),
    "a crash in a step": (
        ["step:a=1", "start/1:b", "death:=orders"],
        {**DEAD, "error": CRASH},
        ["a step done 1", f"b step failed {CRASH}", "job dead died in orders"],
    ),
    "a crash in an unknown step": (
        ["step:a=1", "death:=orders"],
        {**DEAD, "error": CRASH},
        ["a step done 1", f'job failed after step "a": {CRASH}', "job dead died in orders"],
    ),
    "an error without steps": ([], {"failures": 1, "error": CRASH}, []),
    "a death and a replay": (
        [f"error/1:a={FINAL}", "death:=orders", "start/2:a", "step:a=1"],
        {"error": 'step "a": OSError: down'},
        ["a/1 step failed OSError: down", "job replayed died in orders", "a/2 step done 1"],
    ),
    "an early signal": (
        ["signal:paid=1", "deadline:paid=5", "step:ship=2"],
        {},
        ["paid wait received 1", "ship step done 2"],
    ),
    "an unread signal": (["unread#2:m"], {"state": "finished"}, ["m#2 wait unread"]),
    "a mailbox": (
        [
            *("mailbox:m", "signal:m=1", "deadline#2:m=5", "timeout#2:m"),
            *("deadline#3:m=5", "signal#2:m=2", "deadline#4:m=5"),
        ],
        {"awaits": "signal#3:m"},
        ["m wait received 1", "m wait elapsed", "m#2 wait received 2", "m#3 wait waiting"],
    ),
    "a race": (
        ["child:c=8", "deadline:timer=5", "deadline#2:c=9"],
        {"awaits": "deadline:timer", "other_awaits": ("signal:paid", "result:c", "deadline#2:c")},
        ["c child waiting", "timer sleep waiting", "paid wait waiting"],
    ),
    "the timeouts of the waits for a child": (
        ["child:c=8", "deadline#2:c=9", "signal#2:c", "deadline#3:c=9", "signal:paid=1"],
        {"awaits": "signal:delivered"},
        ["c child started", "c#2 wait elapsed", "paid wait received 1", "delivered wait waiting"],
    ),
    "the loser of a race": (
        ["deadline:timer=5", "signal:paid=1"],
        {"awaits": "signal:delivered"},
        ["timer wait abandoned", "paid wait received 1", "delivered wait waiting"],
    ),
    "the loser of a race in a running job": (
        ["deadline:timer=5", "signal:paid=1"],
        {"state": "reserved"},
        ["timer wait started", "paid wait received 1"],
    ),
    "a cancellation": (
        ["deadline:nap=5", "cancel:", "step:refund=1"],
        {},
        ["nap wait abandoned", "job cancelled the later steps clean up", "refund step done 1"],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_timeline_shows(case):
    stored, fields, expected = CASES[case]
    assert list(map(describe, build(stored, **fields))) == expected


def test_dead_child_has_the_command_that_replays_it():
    children = {8: JOB, 9: replace(JOB, id=9, error="sold out", **DEAD)}
    rows = build(["child:pack=8", "child#2:pack=9"], children)
    assert [(describe(row), row.remedy) for row in rows] == [
        ("pack child started", ""),
        ("pack#2 child dead sold out", "raftd replay 9"),
    ]
    rows = build(["child:pack=9", "death:=orders"], children, **DEAD)
    assert rows[0].remedy == "raftd replay 9 && raftd replay 7"


def test_invalid_signal_has_the_command_that_replaces_it():
    command = "raftd signal 7 'in box' VALUE --replace --number 2"
    stored = ["mailbox:in box", "signal:in box=1", "signal#2:in box=x", "death:=orders"]
    rows = build(stored, error=f"not an integer; replace it with `{command}`", **DEAD)
    assert [(row.state, row.remedy) for row in rows] == [
        ("received", ""),
        ("invalid", f"{command} && raftd replay 7"),
        ("dead", ""),
    ]
