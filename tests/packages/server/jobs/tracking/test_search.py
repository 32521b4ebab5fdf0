"""The selection of jobs in the steps of a search."""

import pytest

from raftd.common.limits import MAX_SEARCHED_BYTES, MAX_SEARCHED_JOBS
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy
from raftd.protocol.schema.search import Search
from raftd.server.jobs.tracking.search import body_contains, select_jobs
from tests.packages.server.jobs.tracking.harness import HEADERS, Tracked

TUBES = ("mail", "dead", "other")


@pytest.fixture(scope="module", params=["scanned", "beside a backlog"])
def queue(request):
    """A search must find all jobs in one page, even if that could not scan the backlog."""
    queue = Tracked(mail=Policy(dead_letter="dead"))
    queue.request(o.DeadLetter([(queue.add("reserved"), 0)], "KeyError: 'subject'"))
    queue.request(o.Bury([(queue.add("reserved"), 0)], None, "Timeout"))
    queue.add("reserved", headers=HEADERS)
    queue.add("delayed", headers=(("tenant", "18"),))
    queue.put(body="Grüße an ZOË".encode())
    queue.add(tube="other", headers=HEADERS)
    for _ in range(0 if request.param == "scanned" else MAX_SEARCHED_JOBS // 1_000):
        queue.add(tube="backlog", count=1_000)
    return queue


def find(queue, search, readable=TUBES):
    step = select_jobs(queue.machine, search, readable, 0, 100)
    assert step.is_done
    return [job.id for job in step.jobs]


@pytest.mark.parametrize(
    ("search", "ids"),
    [
        (Search("mail"), [2, 3, 4, 5]),
        (Search("missing"), []),
        (Search("m*"), [2, 3, 4, 5]),
        (Search("*", headers=(("TENANT", "17"),)), [3, 6]),
        (Search("*l", "failed"), [1, 2]),
        (Search("shop.*"), []),
        (Search("mail", "buried"), [2]),
        (Search("mail", "reserved"), [3]),
        (Search("mail", "delayed"), [4]),
        (Search("mail", "ready"), [5]),
        (Search("mail", "dead"), [1]),
        (Search("dead", "dead", error="keyerror"), [1]),
        (Search("dead", origin="mail"), [1]),
        (Search("dead", origin="other"), []),
        (Search("mail", body="zoë"), [5]),
        (Search("mail", body="ELL", error="TIME"), [2]),
        (Search("mail", headers=(("tenant", "1"),)), []),
        (Search("mail", headers=(("tenant", "18"),)), [4]),
        (Search("mail", headers=(("tenant", "17"), ("üNÏ", "ço∂é"))), [3]),
        (Search("mail", headers=(("tenant", "17"), ("Ünï", "çO∂é"))), []),
    ],
)
def test_a_job_must_meet_all_conditions(queue, search, ids):
    assert find(queue, search) == ids


def test_the_newest_job_can_come_first(queue):
    search = Search("mail", is_newest_first=True)
    assert find(queue, search) == [5, 4, 3, 2]
    assert [job.id for job in select_jobs(queue.machine, search, TUBES, 4, 9).jobs] == [3, 2]


def test_a_reserved_job_is_found_without_its_session():
    queue = Tracked()
    queue.add(tube="other", count=100)
    id = queue.add("reserved")
    queue.request(o.End(True))
    assert find(queue, Search("mail", "reserved")) == [id]


def test_unreadable_tubes_are_not_revealed(queue):
    assert find(queue, Search("mail", "dead"), ["mail"]) == []
    assert find(queue, Search("dead", origin="mail"), ["dead"]) == []
    assert find(queue, Search("*"), ["other"]) == [6]
    assert find(queue, Search("m*", "dead"), ["dead"]) == []


@pytest.mark.parametrize(
    ("text", "matches"),
    [("müller", True), ('"name": "Müller"', True), ('"id":  7', True), ("a b", False)],
)
def test_json_matches_whatever_its_escapes_and_spaces(text, matches):
    for body in rb'{"name":"M\u00dcller", "id": 7, "ab', '{"name":"Müller","id":7,"ab'.encode():
        assert body_contains(body, text) == matches


def test_text_is_found_in_a_binary_body():
    body = b"\xff\x00" + "Zoë".encode()
    assert [body_contains(body, text) for text in ("ZO", "zoë", "é")] == [True, True, False]


def test_a_step_is_limited_in_scanned_and_found_jobs(monkeypatch):
    monkeypatch.setattr("raftd.server.jobs.tracking.tube_jobs.MAX_SORTED_JOBS", 2)
    queue = Tracked()
    for _ in range(MAX_SEARCHED_JOBS // 1_000):
        queue.add(tube="other", count=1_000)
    first = queue.add(count=3)
    steps, after = [], 0
    for _ in range(3):
        jobs, after, is_done = select_jobs(queue.machine, Search("mail"), TUBES, after, 2)
        steps.append(([job.id - first for job in jobs], is_done))
    assert steps == [([], False), ([0, 1], False), ([2], True)]


def test_a_step_is_limited_in_compared_bytes():
    queue = Tracked()
    for _ in range(20):
        queue.put(body=bytes(MAX_SEARCHED_BYTES // 17))
    assert select_jobs(queue.machine, Search("mail", body="x"), TUBES, 0, 100) == ([], 18, False)
