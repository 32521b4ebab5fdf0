"""The rules of the shop accept correct records, and name each kind of violation."""

import pytest

from raftd.client import MemoryFull, NotFound, OutcomeUnknown, StaleToken
from raftd.work import Retry
from tests.clusters.application.records import FILE, RecordReader, record, running
from tests.clusters.application.rules import MAX_EQUAL_LINES_PER_S, Ledger, check_log
from tests.clusters.application.storefront import GONE
from tests.clusters.application.tasks import create_invoice, summarize


def describe(event, kind):
    return {"event": event, "error": kind.__name__, "kinds": [each.__name__ for each in kind.mro()]}


PLACED = {
    "steps": ["a", "b"],
    "awaited": "b",
    "result": "receipt",
    "outcomes": ["done"],
    "sequences": [["a", "b"]],
    "cancelled": ["c"],
}
EXITED = {"event": "exited", "pid": 1, "status": 1, "since_s": 0, "error": ""}
DETAILS = {
    "placing": {"counter": "native"},
    "placed": PLACED,
    "placed-parent": PLACED | {"event": "placed", "sequences": [["a", "b"], ["x", "b"]]},
    "accepted": {"event": "partly placed", "steps": ["a"]},
    "refused": describe("not placed", MemoryFull),
    "unknown": describe("not placed", OutcomeUnknown),
    "started": {"worker": "w"},
    "failed": describe("failed", Retry),
    "failed-full": describe("failed", MemoryFull),
    "failed-missing": describe("failed", NotFound),
    "failed-stale": describe("failed", StaleToken),
    "failed-check": describe("failed", AssertionError),
    "timed-out": {"event": "lost", "time_limit_s": 1},
    "lost-since-100": {"event": "lost", "reserving_s": 100},
    "revoked": {"since_s": 0},
    "suspended": {"since_s": 0},
    "terminated": {"pid": 1},
    "exited": EXITED,
    "exited-again": EXITED | {"pid": 2},
    "exited-refused": EXITED | {"error": "raftd: user worker lacks the right work"},
    "told": {"outcome": "done", "result": "receipt"},
    "told-other": {"event": "told", "outcome": "done", "result": "other receipt"},
    "told-dead": {"event": "told", "outcome": "dead"},
    "told-gone": {"event": "told", "outcome": GONE},
    "destroyed": {"event": "given up", "steps": ["b"], "outcomes": ["dead"]},
}
BEGIN = "placing o, placed o, started o/a"
END = "done o/a, started o/b, done o/b"


def judge(history, interval_s=0.5, **attributes):
    """Return the kinds of the problems in a history such as `placing o, wait 10, placed o`."""
    ledger, time_s = Ledger(), 0
    vars(ledger).update(attributes)
    for text in history.split(", "):
        event, subject = text.split()
        if event == "wait":
            time_s += float(subject)
            continue
        ledger.add(
            [{"event": event, "subject": subject, "time_s": time_s} | DETAILS.get(event, {})]
        )
        time_s += interval_s
    return [problem.partition(":")[0] for problem in ledger.find_problems()]


@pytest.mark.parametrize(
    ("history", "problems"),
    [
        (f"{BEGIN}, {END}, told o", []),
        ("placing o, refused o", []),
        ("placing o", ["stalled"]),
        (f"{BEGIN}, {END}", ["stalled"]),
        (f"{BEGIN}, done o/a, told o", ["stalled", "early outcome"]),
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
        (f"{BEGIN}, wait 5, started o/a, lost o/a, {END}, told o", []),
    ],
)
def test_records_are_judged(history, problems):
    assert judge(history) == problems


@pytest.mark.parametrize(
    ("events", "problems"),
    [
        ("done o/a, lost o/a", ["early loss"]),
        ("done o/a, wait 5, lost o/a", []),
        ("wait 100, lost-since-100 o/a", ["early loss"]),
        ("wait 105, lost-since-100 o/a", []),
        ("timed-out o/a", []),
        ("lost o/a, revoked w", []),
        ("suspended n, lost o/a", []),
        ("done o/a, unanswered o/a", []),
        ("wait 5, started o/a, lost o/a", ["repeated"]),
    ],
)
def test_loss_needs_a_cause_and_explains_one_run(events, problems):
    assert judge(f"{BEGIN}, {events}, started o/a, {END}, told o") == problems


@pytest.mark.parametrize("cause", ["killed w", "revoked w"])
def test_interruption_explains_no_run_after_the_delete(cause):
    assert judge(f"started o/a, done o/a, {cause}, started o/a") == []
    assert judge(f"started o/a, done o/a, deleted o/a, {cause}, started o/a") == ["repeated"]


def test_late_kill_explains_only_the_run_of_an_unfinished_step():
    assert judge("started o/a, wait 1000, killed w, started o/a") == []
    assert judge("started o/a, done o/a, wait 1000, killed w, started o/a") == ["repeated"]


@pytest.mark.parametrize(
    ("events", "problems"),
    [
        ("done o/x, done o/a, started o/b", []),
        ("done o/x, started o/b, done o/a", ["order"]),
        ("done o/a, started o/b, done o/x", ["order"]),
    ],
)
def test_parent_starts_after_each_child(events, problems):
    assert judge(f"placing o, placed-parent o, {events}, done o/b, told o") == problems


@pytest.mark.parametrize(
    ("events", "problems"),
    [
        ("refused o, started o/a", ["rejected"]),
        ("started o/a, refused o", ["rejected"]),
        ("unknown o, started o/a", []),
        ("accepted o, refused o, started o/a", []),
        ("accepted o, refused o, started o/b", ["rejected"]),
    ],
)
def test_rejected_put_does_not_run(events, problems):
    assert judge(f"placing o, {events}") == problems


@pytest.mark.parametrize(
    ("events", "problems"),
    [
        (f"told o, {END}", ["early outcome"]),
        ("done o/a, started o/b, told o, done o/b", ["early outcome"]),
        (f"{END}, told-other o", ["wrong result"]),
        (f"{END}, wait 120, told-gone o", []),
    ],
)
def test_waiter_receives_the_result_after_the_step(events, problems):
    assert judge(f"{BEGIN}, {events}") == problems


@pytest.mark.parametrize(
    ("events", "problems"),
    [
        ("failed-full o/b, told-dead o, revoked w", []),
        ("failed-full o/b, told-dead o", ["wrong outcome"]),
        ("revoked w, failed-full o/b, told-dead o", ["wrong outcome"]),
        ("told-dead o, failed-full o/b, revoked w", ["wrong outcome"]),
        ("failed o/b, told-dead o, revoked w", ["wrong outcome"]),
    ],
)
def test_waiter_may_see_a_put_that_was_rejected_during_a_revocation(events, problems):
    history = f"{BEGIN}, done o/a, started o/b, {events}, started o/b, done o/b"
    assert judge(history, allowed_errors={"Retry", "TubeFull"}) == problems


def test_summaries_of_different_results_differ():
    invoice = create_invoice("o/1")
    results = invoice, invoice[:-1], invoice.encode(), [invoice], create_invoice("o/2")
    assert len(set(map(summarize, results))) == len(results)


@pytest.mark.parametrize(
    ("events", "allowed", "problems"),
    [
        ("failed-full o/a", {"OverQuota"}, ["failure"]),
        ("failed-full o/a", {"TubeFull"}, []),
        ("failed-missing o/a", {"TubeFull"}, ["failure"]),
        ("failed-check o/a", {"TubeFull"}, ["failure"]),
        ("failed-stale o/a", set(), ["failure"]),
        ("wait 5, failed-stale o/a", set(), []),
    ],
)
def test_failure_needs_a_condition(events, allowed, problems):
    history = f"{BEGIN}, {events}, started o/a, {END}, told o"
    assert judge(history, allowed_errors=allowed) == problems


def test_failure_is_recorded_with_the_error_that_a_framework_has_wrapped(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOP_WORKER", "w")
    with pytest.raises(RuntimeError), running("o/a"):
        raise RuntimeError from MemoryFull()
    assert RecordReader(tmp_path).read()[-1]["kinds"][:3] == ["MemoryFull", "TubeFull", "Refused"]


@pytest.mark.parametrize(
    ("history", "problems"),
    [
        ("exited w", ["exit"]),
        ("terminated w, exited w", []),
        ("terminated w, exited w, exited-again w", ["exit"]),
        ("exited w, revoked w", ["exit"]),
        ("exited-refused w", ["exit"]),
        ("exited-refused w, revoked w", []),
    ],
)
def test_exit_needs_a_signal_or_a_reported_revocation(history, problems):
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


@pytest.mark.parametrize(
    "cause", ["low on memory, or the user may not work", "policy limit reached"]
)
def test_only_a_revocation_excuses_the_traceback_of_a_rejected_put(cause):
    frames = "Traceback (most recent call last):\n  File x\n    put()\n"
    rejected = f"{frames}errors.TubeFull: {cause}\n"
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
