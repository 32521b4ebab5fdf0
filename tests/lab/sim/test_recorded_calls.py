"""The check of recorded calls detects each kind of error, and accepts correct calls."""

import pytest

from raftd.lab.sim.checks.recorded_calls import LogEntry, RecordedCall, check
from raftd.protocol.schema import commands as c
from raftd.protocol.schema.levels import downgrade

pytestmark = pytest.mark.slow

PUT = [1, 0, 0, 60_000, b"a", ""]


def log(*batches: list[c.Command]) -> list[LogEntry]:
    """Return a log that opens the gateway of node 1 and has an entry for each batch."""
    payloads: list[c.Payload] = [
        c.OpenGateway(1, 1),
        *(c.Batch(1, 1, place, batch) for place, batch in enumerate(batches, 1)),
    ]
    return [
        LogEntry(place, 1_000 * place, c.encode_payload(payload))
        for place, payload in enumerate(payloads, 1)
    ]


ENTRIES = log([c.Put(7, 0, 0, 60_000, b"a")], [c.Reserve(7, 0)], [c.Delete(7, 1)])


def calls(**changes: dict[str, object]) -> list[RecordedCall]:
    recorded = {
        "put": RecordedCall(PUT, 1.0, (1, 7), 2.0, 2, [1, 1]),
        "reserve": RecordedCall([5, 0], 3.0, (1, 7), 4.0, 3, [6, 1, b"a", 1]),
        "delete": RecordedCall([7, 1, 0], 5.0, (1, 7), 6.0, 4, [9]),
        "peek": RecordedCall(["peek", 1], 4.5, (1, 7), 4.9, 3, b"a"),
    }
    for name, change in changes.items():
        for field, value in change.items():
            setattr(recorded[name], field, value)
    return list(recorded.values())


def test_correct_calls_have_no_problems():
    verdict = check(ENTRIES, calls())
    assert verdict.problems == []
    assert verdict.is_conclusive


def test_session_of_client_can_be_unknown():
    assert (
        check(ENTRIES, calls(put={"session_key": None}, delete={"session_key": None})).problems
        == []
    )


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"put": {"index": 9}}, "lost: [1, 0, 0, 60000, b'a', ''] received reply"),
        ({"put": {"reply": [1, 2]}}, "lost: "),
        ({"delete": {"reply": [10]}}, "lost: [7, 1, 0] received reply [10] at entry 4"),
        ({"delete": {"session_key": (2, 7)}}, "lost: "),
        (
            {"put": {"replied_at": 2.0, "index": 0, "reply": [16]}},
            "phantom: entry 2 contains [1, 0, 0, 60000, b'a', '']",
        ),
        (
            {"reserve": {"sent_at": 7.0, "replied_at": 8.0}},
            "order: [5, 0] was applied at entry 3, but must be at 5 or later",
        ),
        (
            {"peek": {"reply": None}},
            "read: ['peek', 1] at entry 3 returned None, not b'a'",
        ),
        (
            {"peek": {"sent_at": 6.5, "replied_at": 7.0}},
            "order: ['peek', 1] was applied at entry 3, but must be at 4 or later",
        ),
    ],
)
def test_each_wrong_reply_is_detected(change, problem):
    problems = check(ENTRIES, calls(**change)).problems
    assert any(found.startswith(problem) for found in problems), problems


def test_command_without_request_is_detected():
    without = [call for call in calls() if call.command[0] != 7]
    assert check(ENTRIES, without).problems == [
        "phantom: entry 4 contains [7, 1, 0], which no client requested"
    ]


def test_call_without_reply_may_have_been_applied():
    recorded = calls(delete={"replied_at": None, "index": 0, "reply": None})
    assert check(ENTRIES, recorded).problems == []
    assert check(ENTRIES[:3], recorded).problems == []
    assert check(ENTRIES, recorded).unknown == 1


def test_reserve_of_disconnected_client_can_be_logged_without_timeout():
    waiting = RecordedCall([5, 1_000], 3.0)
    without = [call for call in calls() if call.command[0] != 5]
    assert check(ENTRIES, [*without, waiting]).problems == []
    answered = RecordedCall([5, 1_000], 3.0, None, 4.0, 3, [6, 1, b"a", 1])
    assert (
        check(ENTRIES, [*without, answered]).problems[-1]
        == "phantom: entry 3 contains [5, 0], which no client requested"
    )


@pytest.mark.parametrize(("ttl_ms", "is_valid"), [(0, True), (500, False)])
def test_only_unused_fields_may_be_omitted_for_older_nodes(ttl_ms, is_valid):
    entries = log(downgrade([c.PutBack(7, 1, "mail", 0, 1_000, b"a")], 6))
    call = RecordedCall([16, 1, "mail", 0, 1_000, b"a", ttl_ms, 0], 1.0, (1, 7), 2.0, 2, [10])
    assert (not check(entries, [call]).problems) == is_valid


def test_reply_belongs_to_its_command():
    """Swapped ids of two puts, a reply to another command, and a reply to no command."""
    entries = log([c.Put(7, 0, 0, 60_000, b"a")], [c.Put(7, 0, 0, 60_000, b"b")])
    other = [1, 0, 0, 60_000, b"b", ""]
    assert (
        check(
            entries,
            [
                RecordedCall(PUT, 1.0, None, 2.0, 2, [1, 1]),
                RecordedCall(other, 1.0, None, 2.0, 3, [1, 2]),
            ],
        ).problems
        == []
    )
    swapped = check(
        entries,
        [
            RecordedCall(PUT, 1.0, None, 2.0, 3, [1, 2]),
            RecordedCall(other, 1.0, None, 2.0, 2, [1, 1]),
        ],
    ).problems
    assert [problem.split(":")[0] for problem in swapped] == ["lost", "lost", "phantom", "phantom"]
    borrowed = check(
        entries,
        [
            RecordedCall(PUT, 1.0),
            RecordedCall(other, 1.0, None, 2.0, 3, [1, 2]),
            RecordedCall([7, 1, 0], 1.0, None, 2.0, 2, [1, 1]),
        ],
    )
    assert borrowed.problems == [
        "lost: [7, 1, 0] received reply [1, 1] at entry 2, but this entry has no such reply"
    ]


def test_only_rejections_have_no_entry():
    assert check([], [RecordedCall(PUT, 1.0, None, 2.0, 0, [16])]).problems == []
    assert (
        check([], [RecordedCall(PUT, 1.0, None, 2.0, 0, [1, 1])])
        .problems[0]
        .startswith("refused: ")
    )


def test_calls_with_known_session_are_matched_first():
    entries = log([c.Use(7, "t")], [c.Use(8, "t")])
    use = [2, "t"]
    both = [
        RecordedCall(use, 1.0, None, 2.0, 2, [3, "t"]),
        RecordedCall(use, 1.0, (1, 8), 2.0, 3, [3, "t"]),
    ]
    assert check(entries, both).problems == []
    entries = [
        LogEntry(1, 1, entries[0].data),
        LogEntry(2, 2, c.encode_payload(c.Batch(1, 1, 1, [c.Use(7, "t"), c.Use(8, "t")]))),
    ]
    both = [
        RecordedCall(use, 1.0, None, 2.0, 2, [3, "t"]),
        RecordedCall(use, 1.0, (1, 7), 2.0, 2, [3, "t"]),
    ]
    assert check(entries, both).problems == []


def test_command_is_not_applied_before_its_request():
    """A call without a reply cannot explain an entry that another client already knew."""
    entries = log([c.Put(7, 0, 0, 60_000, b"a")], [c.Use(7, "t")])
    use = RecordedCall([2, "t"], 1.0, None, 2.0, 3, [3, "t"])
    assert check(entries, [use, RecordedCall(PUT, 1.5)]).problems == []
    assert check(entries, [use, RecordedCall(PUT, 2.5)]).problems == [
        "phantom: entry 2 contains [1, 0, 0, 60000, b'a', ''], which no client requested"
    ]


def test_read_after_end_of_log_is_detected():
    assert check(
        ENTRIES, calls(peek={"index": 9, "sent_at": 7.0, "replied_at": 8.0, "reply": None})
    ).problems == ["lost: ['peek', 1] received a reply at entry 9, which does not exist"]


def test_simultaneous_calls_have_no_order():
    assert check(ENTRIES, calls(put={"replied_at": 5.0}, delete={"sent_at": 5.0})).problems == []


def test_reply_matches_only_one_call():
    twice = [*calls(), RecordedCall([7, 1, 0], 5.0, (1, 7), 6.0, 4, [9])]
    assert len(check(ENTRIES, twice).problems) == 1


def test_check_with_few_replies_is_inconclusive():
    unknown = RecordedCall(PUT, 1.0, (1, 8))
    assert not check([], []).is_conclusive
    assert not check(ENTRIES, [*calls(), unknown, unknown]).is_conclusive
    assert check(ENTRIES, [*calls(), unknown]).is_conclusive
    assert [check(ENTRIES, calls()[:count]).calls for count in (1, 2)] == [1, 2]


A, B, USE = [1, 0, 0, 60_000, b"a", ""], [1, 0, 0, 60_000, b"b", ""], [2, "t"]


def test_commands_of_connection_are_applied_in_order():
    """The puts identify the session of the connection."""
    entries = log([c.Put(7, 0, 0, 60_000, b"a"), c.Use(7, "t")], [c.Put(7, 0, 0, 60_000, b"b")])
    asked = [RecordedCall(what, 1.0, connection=5) for what in (A, USE, B)]
    assert check(entries, asked).problems == []
    assert {call.session for call in asked} == {(1, 1, 7)}
    swapped = [RecordedCall(what, 1.0, connection=5) for what in (A, B, USE)]
    assert check(entries, swapped).problems == [
        "order: entry 3 contains [1, 0, 0, 60000, b'b', ''], "
        "but its connection sent no further request"
    ]
    swapped = [RecordedCall(what, 1.0, connection=5) for what in (USE, A, B)]
    assert check(entries, swapped).problems == [
        "order: entry 2 contains [1, 0, 0, 60000, b'a', ''], "
        "but the next request on its connection was [2, 't']"
    ]
    refused = [1, 0, 0, 60_000, b"refused, and the connection was lost with the answer", ""]
    assert (
        check(
            entries, [RecordedCall(what, 1.0, connection=5) for what in (A, refused, USE, B)]
        ).problems
        == []
    )


def test_gap_in_log_is_detected():
    assert (
        check([ENTRIES[0], ENTRIES[2]], []).problems[0] == "lost: the log has entry 3 at position 2"
    )


def test_reserve_without_timeout_receives_reply_from_its_own_entry():
    """Seed 3003740: a later reply was matched with the first of three equal commands."""
    entries = log([c.Reserve(7, 0)], [c.Reserve(7, 0)], [c.Reserve(7, 0)])
    stopped = RecordedCall([5, 3_000], 1.0, (1, 7), 5.0, 2, [7], stopped_waiting=True)
    answered = RecordedCall([5, 0], 1.0, (1, 7), 6.0, 3, [7])
    unknown = RecordedCall([5, 0], 2.0, (1, 7))
    assert check(entries, [stopped, answered, unknown]).problems == []
