"""The rules of the shop accept correct records, and name each kind of violation."""

from __future__ import annotations

import pytest

from tests.shop.records import FILE, RecordReader, record
from tests.shop.rules import MAX_EQUAL_LINES_PER_S, Ledger, check_log
from tests.shop.storefront import GONE

PLACED = {"steps": ["a", "b"], "outcomes": ["done"], "is_ordered": True, "cancelled": ["c"]}
DETAILS = {
    "placing": {"counter": "native"},
    "placed": PLACED,
    "refused": {"event": "not placed", "error": "TubeFull()"},
    "started": {"worker": "w"},
    "revoked": {"since_s": 0},
    "told": {"outcome": "done"},
    "told-dead": {"event": "told", "outcome": "dead"},
    "told-gone": {"event": "told", "outcome": GONE},
    "destroyed": {"event": "given up", "steps": ["b"], "outcomes": ["dead"]},
}
BEGIN = "placing o, placed o, started o/a"
END = "done o/a, started o/b, done o/b"


def judge(history, interval_s=1.0, allows_gone_results=False):
    """Return the kinds of the problems in a history such as `placing o, placed o`."""
    ledger = Ledger()
    ledger.allows_gone_results = allows_gone_results
    for number, text in enumerate(history.split(", ")):
        event, subject = text.split()
        fields = {"event": event, "subject": subject, "time_s": number * interval_s}
        ledger.add([fields | DETAILS.get(event, {})])
    return [problem.partition(":")[0] for problem in ledger.find_problems()]


@pytest.mark.parametrize(
    ("history", "problems"),
    [
        (f"{BEGIN}, {END}, told o", []),
        ("placing o, refused o", []),
        ("placing o", ["stalled"]),
        (f"{BEGIN}, {END}", ["stalled"]),
        (f"{BEGIN}, done o/a, told o", ["stalled"]),
        (f"{BEGIN}, done o/a, destroyed o, told-dead o", []),
        (f"{BEGIN}, {END}, told-dead o", ["wrong outcome"]),
        (f"{BEGIN}, {END}, told-gone o", ["wrong outcome"]),
        (f"{BEGIN}, {END}, told o, started o/c", ["cancelled"]),
        (f"{BEGIN}, started o/b, done o/a, done o/b, told o", ["order"]),
        (f"{BEGIN}, done o/a, started o/a, {END}, told o", ["repeated"]),
        (f"{BEGIN}, failed o/a, started o/a, {END}, told o", []),
        (f"{BEGIN}, killed w, started o/a, {END}, told o", []),
        (f"{BEGIN}, killed other, started o/a, {END}, told o", ["repeated"]),
        (f"killed w, {BEGIN}, started o/a, {END}, told o", ["repeated"]),
        (f"{BEGIN}, done o/a, revoked w, started o/a, {END}, told o", []),
        (f"revoked w, {BEGIN}, started o/a, {END}, told o", ["repeated"]),
        (f"{BEGIN}, started o/a, lost o/a, {END}, told o", []),
    ],
)
def test_records_are_judged(history, problems):
    assert judge(history) == problems


@pytest.mark.parametrize(("runs", "problems"), [(2, []), (3, ["repeated"])])
def test_repeated_step_may_publish_its_successor_again(runs, problems):
    assert judge("started o/1, killed w, started o/1" + ", started o/2" * runs) == problems


def test_result_may_be_gone_after_the_memory_limit():
    assert judge(f"{BEGIN}, {END}, told-gone o", allows_gone_results=True) == []


@pytest.mark.parametrize(("interval_s", "problems"), [(0.01, ["tight loop"]), (0.2, [])])
def test_quick_retries_are_a_tight_loop(interval_s, problems):
    history = f"{BEGIN}, {'failed o/a, started o/a, ' * 6}{END}, told o"
    assert judge(history, interval_s) == problems


def test_logs_are_judged():
    def judge_log(lines):
        return [problem.partition(":")[0] for problem in check_log("log", "\n".join(lines))]

    numbers = range(MAX_EQUAL_LINES_PER_S + 1)
    assert judge_log(f"10:00:00,{n:03} job {n} is done" for n in numbers) == []
    assert judge_log(f"10:00:{n:02},000 retrying" for n in numbers) == []
    assert judge_log(f"10:00:00,{n:03} retrying" for n in numbers) == ["tight loop"]
    assert judge_log(["Traceback (most recent call last):"]) == ["traceback"]


def test_only_a_revocation_excuses_the_traceback_of_a_rejected_put():
    frames = "Traceback (most recent call last):\n  File x\n    put()\n"
    rejected = f"{frames}errors.TubeFull: low on memory, or the user may not work\n"
    wrapped = f"{rejected}\nThe above exception was the cause:\n\n{frames}SendTaskError\n"
    assert list(check_log("log", wrapped)) == ["traceback: log has 2"]
    assert list(check_log("log", wrapped, was_revoked=True)) == []
    other = f"{frames}KeyError\n{rejected}{frames}errors.TubeFull: the tube is full\n"
    assert list(check_log("log", other, was_revoked=True)) == ["traceback: log has 2"]


def test_reader_waits_for_the_end_of_a_line(tmp_path):
    reader = RecordReader(tmp_path)
    record("killed", "w", tmp_path)
    with open(tmp_path / FILE, "a", buffering=1) as file:
        print('{"event":', end="", file=file, flush=True)
        assert [each["event"] for each in reader.read()] == ["killed"]
        print('"done"}', file=file)
        assert reader.read() == [{"event": "done"}]
