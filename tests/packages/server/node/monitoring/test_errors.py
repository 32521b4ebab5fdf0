"""Failures grouped by the kind of their error."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.server.jobs.tracking.error_kinds import classify
from raftd.server.node.monitoring.recent_errors import MAX_KINDS, MAX_KINDS_PER_TUBE, RecentErrors
from tests.packages.server.node.monitoring.harness import Queue


def format_traceback(line: int = 7, statement: str = "charge(order)", release: int = 1) -> str:
    return (
        "Traceback (most recent call last):\n"
        f'  File "/srv/{release}/shop/tasks.py", line {line}, in pay\n'
        f"    {statement}\n"
        '  File "/usr/lib/python3.11/site-packages/bank/api.py", line 90, in charge\n'
        "    raise Declined(name)\n"
    )


@pytest.mark.parametrize(
    ("first", "second", "title"),
    [
        ("KeyError: 'order-7'", "KeyError: 'order-1234567'", "KeyError: '<n>'"),
        ("timed out after 5 s", "timed out after 12.25 s\nmore", "timed out after <n> s"),
        ("no 0b7c1d2e-aaaa-4bbb-8ccc-1234567890ab", "no 9f", "no <n>"),
        ("S3Error: ann@a.example", "S3Error: bob@b.example", "S3Error: <n>"),
        ("", "", "no error was reported"),
    ],
)
def test_numbers_and_ids_are_masked(first, second, title):
    assert classify(first, "") == classify(second, "")
    assert classify(first, "").title == title
    assert classify(first, "").id != classify("another error", "").id


def test_traceback_identifies_an_error_by_class_and_own_statement():
    kind = classify("Declined: Ann", format_traceback())
    assert kind.place == "shop/tasks.py in pay"
    assert classify("Declined: Bob", format_traceback(line=9, release=2)).id == kind.id
    assert classify("Declined: Ann", format_traceback(statement="refund(order)")).id != kind.id
    assert classify("Timeout: Ann", format_traceback()).id != kind.id


def test_kinds_have_counts_times_tasks_and_a_sample():
    queue = Queue()
    queue.entry(c.Features(FEATURE_LEVEL))
    times = []
    for order in range(1, 4):
        queue.run(c.Put(1, 0, 0, 60_000, b'{"headers": {"task": "shop.pay"}}', "mail"))
        error = f"Declined: order {order}"
        queue.finish(
            o.Fail([(queue.reserve("mail"), 0)], 10**9, error, traceback=format_traceback())
        )
        times.append(queue.machine.now_ms)
    queue.put("mail", 1)
    queue.reserve("mail")
    queue.finish(o.Declare("timer"), 60_000)
    queue.finish(o.Bury([(queue.reserve("mail"), 0)]))
    declined, buried, expired = queue.observations.errors.find("mail", queue.machine.now_ms)
    assert (declined.count, declined.first_ms, declined.last_ms) == (3, times[0], times[-1])
    assert (declined.title, declined.tasks) == ("Declined: order <n>", {"shop.pay": 3})
    assert (declined.job, *declined.read_texts()) == (3, "Declined: order 3", format_traceback())
    assert (expired.title, buried.title) == ("the time to run expired", "no error was reported")
    assert [declined.count_recent(minutes * 60_000) for minutes in (4, 5)] == [3, 0]
    assert queue.observations.errors.find("mail", 8 * 86_400_000) == []


@pytest.mark.parametrize(
    ("messages", "title"),
    [
        (["KeyError: 'USD'", "KeyError: 'GBP'", "KeyError: 'GBP'"], "KeyError: …"),
        (["Declined: card is old", "Declined: card is new"], "Declined: card is …"),
        (["Declined", "Declined: stolen", "Declined"], "Declined: …"),
    ],
)
def test_title_is_true_of_all_failures_of_its_kind(messages, title):
    errors = RecentErrors()
    for message in messages:
        errors.add("mail", 1, "", message, format_traceback(), 0)
    assert [kind.title for kind in errors.find("mail", 0)] == [title]


def test_number_of_kinds_is_bounded():
    errors = RecentErrors()
    for number in range(2 * MAX_KINDS_PER_TUBE):
        errors.add("mail", 1, "", "frequent", "", number)
        errors.add("mail", 1, "", "rare" + "x" * number, "", number)
    kinds = errors.find("mail", 100)
    assert (len(kinds), kinds[0].count) == (MAX_KINDS_PER_TUBE, 2 * MAX_KINDS_PER_TUBE)
    for number in range(MAX_KINDS):
        errors.add(f"t{number}", 1, "", "no", "", 100)
    assert (len(errors.kinds), errors.find("mail", 100)) == (MAX_KINDS, [])
