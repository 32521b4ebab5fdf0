"""`raftd errors` and the figures of `raftd tubes`, with a real node."""

import json

import pytest

from raftd.testing.local_cluster import wait_for

TRACEBACK = 'Traceback (most recent call last):\n  File "/srv/shop/tasks.py", line 7, in pay\x1b[2J'


def fail(queue, tube, method, error, traceback=""):
    id = queue.put(tube, '{"task": "shop.pay"}')
    getattr(queue.reserve(tube), method)(error, traceback=traceback)
    return id


def test_kinds_are_shown_as_text(raftd, queue, tube):
    assert "has failed" in raftd(f"errors {tube}").stderr
    for order in (1, 2):
        id = fail(queue, tube, "bury", f"KeyError: [bold]\x1b[2J order {order}", TRACEBACK)
    (kind,) = json.loads(raftd(f"errors {tube} --json-array").stdout)
    assert (kind["count"], kind["job"], kind["tasks"]) == (2, id, {"shop.pay": 2})
    table, details = (raftd(f"errors {tube} {id}").stdout for id in ("", kind["id"]))
    assert table.splitlines()[1].split()[:3] == [kind["id"], "2", "2"]
    assert "KeyError: [bold]?[<n> order <n>" in table
    assert "shop/tasks.py in pay?[2J" in table
    assert details.endswith("line 7, in pay?[2J\n")
    assert "\x1b" not in table + details
    assert "no recent error" in raftd(f"errors {tube} 000000000000", 1).stderr


def test_dead_jobs_of_one_kind_are_listed_replayed_and_deleted(raftd, queue, tube):
    queue.set_policy(tube, {"max_attempts": 3, "dead_letter": f"{tube}.dead"})
    orders = [fail(queue, tube, name, f"no order {len(name)}") for name in ("bury", "dead_letter")]
    fail(queue, tube, "dead_letter", "no customer")
    order, customer = (kind.id for kind in queue.errors(tube))
    listed = json.loads(raftd(f"errors {tube} {order} --list --json-array").stdout)
    assert [job["id"] for job in listed] == orders
    assert "require KIND" in raftd(f"errors {tube} --delete", 2).stderr
    assert raftd(f"errors {tube} {customer} --delete").stdout == "1\n"
    assert raftd(f"errors {tube} {order} --replay").stdout == "2\n"
    assert [job.id for job in queue.find(tube, state="ready")] == orders
    assert list(queue.find(tube, state="failed")) == []


@pytest.mark.load
def test_tubes_shows_recent_figures(raftd, queue, tube):
    fail(queue, tube, "bury", "no")
    queue.put(tube, "x")
    queue.reserve(tube).delete()
    wait_for(lambda: queue.figures(tube)[tube].completed, 60, "the next sample")
    (row,) = (line.split() for line in raftd("tubes").stdout.splitlines() if tube in line)
    assert (row[7], row[8].count("/"), row[9].count("/")) == ("50.0%", 1, 1)
    rows = json.loads(raftd("tubes --json-array").stdout)
    assert [row["recent"]["failed_share"] for row in rows if row["name"] == tube] == [0.5]
