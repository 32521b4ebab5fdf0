"""Patterns and erasure in the command and the clients, with a real node."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftd.client import NotAuthorized, RaftdError, Refused, ResultGone, TimedOut
from raftd.client.calls.erasure import ErasureScans
from raftd.protocol.schema import replies as r
from raftd.tasks import App
from raftd.testing.local_cluster import wait_for
from tests.packages.client.harness import url

ADA, BOB = {"tenant": "17"}, {"tenant": "18"}


def fail(queue, tube, error, headers=ADA):
    id = queue.put(tube, error, headers=headers)
    queue.reserve(tube).dead_letter(error)
    return id


def list_ids(result):
    return [job["id"] for job in json.loads(result.stdout)]


def test_pattern_lists_replays_and_deletes(raftd, queue, tube):
    queue.set_policy(f"{tube}.a", {"dead_letter": f"dead-{tube}"})
    ids = [fail(queue, f"{tube}.{name}", "KeyError: 7") for name in "ab"]
    assert list_ids(raftd(f"jobs {tube}.* --state dead --json-array")) == ids
    rows = raftd(f"jobs {tube}.* --state dead").stdout.splitlines()
    assert [row.split()[1] for row in rows] == ["tube", f"{tube}.a", f"{tube}.b"]
    kinds = queue.errors(f"{tube}.*")
    assert sorted(kind.tube for kind in kinds) == [f"{tube}.a", f"{tube}.b"]
    assert f"{tube}.b" in raftd(f"errors {tube}.*").stdout
    assert raftd(f"errors {tube}.* {kinds[0].id} --replay").stdout == "2\n"
    assert raftd(f"jobs {tube}.* --all --delete").stdout == "2\n"


def test_pattern_merges_the_histories_of_its_tubes(queue, tube):
    for name in "ab":
        queue.set_policy(f"{tube}.{name}", {"history": True, "retain_s": 600})
    ids = [queue.put(f"{tube}.{name}", "") for name in "abab"]
    for id in ids:
        queue.cancel(id)
    for order in 1, -1:
        found = queue.find(f"{tube}.*", outcome="any", newest_first=order < 0)
        assert [job.id for job in found] == ids[::order]


@pytest.mark.parametrize("action", ["--replay", "--cancel", "--delete", "--erase"])
def test_action_fails_for_an_unknown_name(raftd, queue, tube, action):
    queue.put(f"{tube}.a", "")
    for known in f"{tube}.a", f"{tube}.*", f"{tube}.a*", f"*{tube}.a":
        assert raftd(f"jobs {known} --header tenant=17 {action}").stdout == "0\n"
    for unknown in tube, f"{tube}.b*":
        result = raftd(f"jobs {unknown} --header tenant=17 {action}", 1)
        assert (result.stdout, "no tube, dead letter or record" in result.stderr) == ("", True)


def test_application_searches_only_its_own_tasks(cluster, queue, tube):
    app = App(tube, url=url(cluster))
    tasks = [app.task(name=name)(lambda: None) for name in ("a", "eu.b")]
    ids = [
        queue.put(name, "{}", headers=ADA) for name in (tasks[0].tube, f"{tube}.c", tasks[1].tube)
    ]
    assert [job.id for job in app.search_sync(headers=ADA)] == ids[::2]


@pytest.mark.parametrize(
    "counts",
    [
        {"--header tenant=17": 3},
        {"--header tenant=17 --state any": 3},
        {"--body ada@ --outcome any": 1, "--body ada@ --state any": 2},
    ],
)
def test_erasure_removes_jobs_records_results_and_errors(raftd, queue, tube, counts):
    name = f"{tube}.a"
    queue.set_policy(name, {"history": True, "retain_s": 600, "dead_letter": f"dead-{tube}"})
    ids = [queue.put(name, "ada@", headers=ADA)]
    queue.reserve(name).delete(b"for ada@")
    ids += [fail(queue, name, "no ada@"), queue.put(name, "ada@", headers=ADA, delay=600)]
    other = fail(queue, name, "bob is unknown", BOB)
    for condition, count in counts.items():
        assert raftd(f"jobs {tube}.* {condition} --erase --dry-run").stdout == f"{count}\n"
        assert raftd(f"jobs {tube}.* {condition} --erase").stdout == f"{count}\n"
    assert [queue.get_job(id) for id in ids] == [None] * 3
    with pytest.raises(ResultGone, match="erased"):
        queue.result(ids[0])
    assert [kind.job for kind in queue.errors(name)] == [other]


def test_erasure_waits_for_a_running_job(queue, tube):
    id = queue.put(tube, "", headers=ADA)
    job = queue.reserve(tube)
    with pytest.raises(TimedOut, match="still run"):
        queue.erase(tube, headers=ADA, timeout=0)
    wait_for(lambda: job.cancelled, 20, "the cancellation")
    with ThreadPoolExecutor(1) as pool:
        count = pool.submit(queue.erase, tube, headers=ADA)
        job.delete(b"ada@")
        assert count.result() == 1
    assert queue.wait(id).result_gone


@pytest.mark.parametrize(
    ("is_denied", "parents", "error", "cause"),
    [
        (True, (7,), NotAuthorized, "it needs the right.*: 7$"),
        (False, (7, 9), RaftdError, "these ancestors.*: 7, 9$"),
    ],
)
def test_erasure_fails_at_its_end_if_it_has_left_something(is_denied, parents, error, cause):
    scans = ErasureScans("shop.*", ADA, None, 0, False)
    for call in scans.list_calls():
        call.parse(r.Erased(2, 0, is_denied, after=0, is_done=True, parents=parents))
    with pytest.raises(error, match=rf"incomplete \(jobs erased: 2\): {cause}"):
        scans.must_repeat()


def test_erasure_lists_the_parents_that_stay(raftd, queue, tube):
    parents = [queue.open_parent(tube, "") for _ in range(2)]
    for parent in parents:
        queue.put(tube, "ada@", headers=ADA, parent=parent)
    for option in "--dry-run", "":
        error = raftd(f"jobs {tube} --header tenant=17 --erase {option}", 1).stderr
        assert error.rstrip().endswith(f"{parents[0]}, {parents[1]}")
    assert [job.id for job in queue.find(tube)] == parents


def test_erasure_needs_a_selection(raftd, queue, tube):
    assert "needs a condition" in raftd(f"jobs {tube} --all --erase", 2).stderr
    assert "needs a condition" in raftd(f"jobs {tube} --state any --erase", 2).stderr
    assert "only --header" in raftd(f"jobs {tube} --body ada@ --erase", 2).stderr
    for headers in {}, {"tenant": ""}:
        with pytest.raises(Refused, match="an erasure needs"):
            queue.erase(tube, headers=headers)
    id = queue.put(tube, "", headers=ADA)
    assert "needs the value" in raftd(f"jobs {tube} --header tenant= --erase", 2).stderr
    assert queue.peek(id) is not None
    assert queue.erase(tube, headers=ADA, ids=[]) == 0


def test_empty_condition_does_not_select_all_jobs(raftd, queue, tube):
    id = queue.put(tube, "", headers=ADA)
    with pytest.raises(Refused, match="a search needs the value"):
        queue.find(tube, headers={"tenant": ""})
    assert "needs the value" in raftd(f"jobs {tube} --header tenant= --delete", 2).stderr
    for option in "--group", "--body", "--error-kind":
        error = raftd(f"jobs {tube} --state ready {option}= --delete", 2).stderr
        assert f"{option} must not be empty" in error
    assert queue.peek(id) is not None
