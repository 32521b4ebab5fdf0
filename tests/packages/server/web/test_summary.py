"""`/summary` on simulated nodes, the table of tubes, and browser sessions."""

from collections import Counter
from typing import Any

import msgspec
import pytest
from twisted.internet.task import Clock

from raftd.common.passwords import hash_token
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import Login, Right
from raftd.server.web.auth.cookies import (
    MAX_BROWSER_SESSIONS,
    MAX_SESSIONS_PER_USER,
    SESSION_LIFETIME_S,
    BrowserSessions,
)
from raftd.server.web.dashboard.summary import (
    MAX_SUMMARY_STREAMS,
    STALL_TIMEOUT_S,
)
from raftd.server.web.dashboard.workers import MAX_LISTED_WORKERS, WORKER_ACTIVE_MS, list_workers
from raftd.server.web.v1.tube_listing import SORT_CACHE_S, TubePage
from tests.packages.server.node.harness import Client
from tests.packages.server.node.monitoring.harness import Queue
from tests.packages.server.web.pages import Page, newest, open_page, put, run

pytestmark = pytest.mark.usefixtures("ignore_real_time")


def names(summary: dict[str, Any]) -> list[str]:
    return [row["tube"]["name"] for row in summary["tubes"]]


def test_summary_is_sent_after_changes_up_to_once_per_second():
    cluster, page = open_page()
    stream = page.open()
    cluster.run(10)
    assert len(stream.take_events()) == 1
    cluster.run(8_050)
    assert len(stream.take_events()) == 4  # sent periodically without changes
    assert cluster.run(3_000, lambda: stream.written)
    stream.take_events()
    cluster.run(1_050)
    put(cluster, "t")
    # The last summary is more than a second old, so this one is sent immediately.
    assert newest(stream)["queue"]["ready"] == 1
    for _ in range(10):
        put(cluster, "t")
    assert len(stream.take_events()) in (2, 3)


def test_summary_of_any_node_has_progress_of_all_members():
    cluster, page = open_page()
    # The statuses are from different times, so the last entry of the startup must precede them.
    assert cluster.run(1_000, lambda: cluster[1].machine.space.disk_limit_bytes > 0)
    stream = page.open()
    cluster.run(2_500)
    summary = newest(stream)
    assert (summary["leader"], summary["role"]) == (cluster.leader, "follower")
    for row in summary["nodes"]:
        assert row["is_heard"]
        assert row["http"] == f"host:{row['node']}"
        assert row["status"]["role"] == ("leader" if row["node"] == cluster.leader else "follower")
        assert row["match_index"] == (
            None if row["node"] == cluster.leader else row["status"]["last_index"]
        )
    assert [row["node"] for row in summary["nodes"] if row["is_self"]] == [page.node.config.node]


def test_members_are_not_reported_as_disconnected_before_they_can_reply():
    cluster, page = open_page()
    stream = page.open()
    cluster.run(1)
    nodes = newest(stream)["nodes"]
    assert [row["is_heard"] for row in nodes] == [row["is_self"] or None for row in nodes]
    cluster.run(2_100)
    assert all(row["is_heard"] for row in newest(stream)["nodes"])


def test_python_client_counts_as_one_client_of_its_node():
    """A client with two gateway sessions counts as one client."""
    cluster, page = open_page()
    client = Client(cluster, page.node.config.node)
    page.node.open_session(lambda: None)
    client.submit(c.Attach(client.session.number, b"0123456789abcdef"))
    cluster.run(500)
    stream = page.open()
    cluster.run(50)
    (own,) = [row for row in newest(stream)["nodes"] if row["is_self"]]
    assert own["status"]["clients"] == 1


def test_summary_shows_disconnected_members_and_missing_leader():
    cluster, page = open_page()
    stream = page.open()
    cluster.run(2_500)
    here = page.node.config.node
    for node in [node for node in cluster.config.voters if node != here]:
        cluster.crash(node)
    cluster.run(6_000)
    summary = newest(stream)
    assert summary["leader"] == 0
    assert [row["node"] for row in summary["nodes"] if row["is_heard"]] == [here]


def test_members_are_not_polled_without_open_pages():
    cluster, page = open_page()
    stream = page.open()
    cluster.run(1_500)
    assert page.node.statuses.received
    page.last.stopProducing()
    page.node.statuses.received.clear()
    cluster.run(3_000)
    assert not page.node.statuses.received
    assert not page.summary._check_loop.running
    stream.take_events()
    cluster.run(2_000)
    assert stream.take_events() == []


def test_role_changes_are_sent_immediately():
    cluster, page = open_page()
    stream = page.open()
    cluster.run(10)
    stream.take_events()
    page.reporter._report("role", "", role="candidate", term=7, leader=0, reason="why")
    # It waits for the minimum interval between summaries.
    assert cluster.run(1_000, lambda: stream.written)
    assert newest(stream)["roles"][-1] == {
        **newest_role(page),
        "role": "candidate",
        "term": 7,
        "leader": 0,
        "reason": "why",
    }


def newest_role(page: Page) -> dict[str, Any]:
    return msgspec.to_builtins(page.summary._roles[-1])


def test_summary_has_only_requested_tubes():
    cluster, page = open_page()
    for tube, count in (("a", 1), ("b", 5), ("c", 3)):
        put(cluster, tube, count)
    stream = page.open("/summary?sort=ready&limit=2")
    cluster.run(50)
    summary = newest(stream)
    assert names(summary) == ["b", "c"]
    assert summary["more"]
    stream = page.open(f"/summary?sort=ready&limit=2&after={summary['after']}")
    cluster.run(50)
    assert names(newest(stream)) == ["a", "default"]
    stream = page.open("/summary?limit=0&tube=c")
    cluster.run(50)
    summary = newest(stream)
    assert (names(summary), summary["tube"]["tube"]["ready"]) == ([], 3)


def test_points_are_sent_after_each_new_sample():
    cluster, page = open_page()
    put(cluster, "a")
    page.sample()
    put(cluster, "a", 4)
    page.sample()
    stream = page.open("/summary?contains=a&having=ready")
    cluster.run(50)
    (row,) = newest(stream)["tubes"]
    assert (row["points"], row["tube"]["in_per_s"]) == ([[1, 0], [4, 0]], 0.8)
    cluster.run(2_100)
    assert newest(stream)["tubes"][0]["points"] is None
    page.sample()
    cluster.run(2_100)
    assert newest(stream)["tubes"][0]["points"] == [[1, 0], [4, 0], [0, 0]]


def test_clients_that_watch_tube_only_while_waiting_count_as_workers():
    queue = Queue()
    queue.put("mail", 7)

    def count() -> int:
        return list_workers(queue.machine, queue.events, queue.machine.tubes["mail"], False)[0]

    for number in range(10, 16):
        queue.run(
            c.Attach(number, b"%016d" % number),
            c.SessionRequest(number, 1, 1, [], operations.Reserve(["mail"])),
        )
    assert (queue.machine.tubes["mail"].watching, count()) == (0, 6)
    for number, session in zip(range(10, 16), queue.machine.clients.sessions.values(), strict=True):
        ((token, id),) = session.reserved
        queue.run(c.SessionRequest(number, 2, 2, [], operations.Delete([(id, token)])))
    assert (queue.machine.tubes["mail"].reserved, count()) == (0, 6)  # between two jobs
    queue.run(c.Watch(20, "mail"), c.Reserve(20, 0), c.Leave(20))  # over HTTP
    assert count() == 7
    queue.machine.now_ms += WORKER_ACTIVE_MS
    assert count() == 1


def test_list_of_workers_is_bounded():
    queue = Queue()
    queue.run(*(c.Reserve(number, 1_000) for number in range(1, MAX_LISTED_WORKERS + 2)))
    count, listed = list_workers(queue.machine, queue.events, queue.machine.default, False)
    assert (count, len(listed)) == (MAX_LISTED_WORKERS + 1, MAX_LISTED_WORKERS)


def test_paused_page_skips_summaries_and_stalled_page_is_disconnected():
    cluster, page = open_page()
    stream = page.open()
    cluster.run(10)
    stream.take_events()
    page.last.pauseProducing()
    cluster.run(3_000)
    assert stream.take_events() == []
    page.last.resumeProducing()
    cluster.run(2_100)
    assert newest(stream)["node"]
    page.last.pauseProducing()
    cluster.run((STALL_TIMEOUT_S + 2) * 1_000)
    assert stream.is_aborted


@pytest.mark.parametrize(
    "path", ["/summary?limit=201", "/summary?sort=x", "/summary?tube=a+b", "/summary?x=1"]
)
def test_invalid_summary_request_is_rejected(path):
    _, page = open_page()
    assert page.request(path).response[0] == 400
    assert page.request("/summary?sort=ready&after=x").problem_name == "bad-place"


def test_summary_streams_are_limited_and_require_get():
    _, page = open_page()
    for _ in range(MAX_SUMMARY_STREAMS):
        page.open()
    assert page.request("/summary").problem_name == "too-many-streams"
    assert page.request("/summary", "POST").response[0] == 405


def test_summary_is_limited_to_permissions_of_user():
    cluster, page = open_page()
    for tube in ("own", "other"):
        put(cluster, tube)
    operator = [
        g.AddUser("root"),
        g.AddGrant("root", g.Grant(Right.OPERATE, g.ALL_TUBES)),
        g.AddToken("root", "t", b"r" * 32),
    ]
    user = [
        g.AddUser("ann"),
        g.AddToken("ann", "t", hash_token("x")),
        g.AddGrant("ann", g.Grant(Right.READ, "own")),
    ]
    run(cluster, c.ChangeAccess(0, [*operator, *user]))
    login = Login("token", "", hash_token("x"))
    stream = page.open("/summary?tube=other", login=login)
    cluster.run(50)
    summary = newest(stream)
    assert names(summary) == ["own"]
    assert (
        summary["tube"],
        summary["queue"],
        summary["nodes"],
        summary["cluster"],
        summary["rates"],
    ) == (
        None,
        None,
        [],
        None,
        {},
    )
    assert sorted(summary["pages"]) == sorted(
        str(node) for node in cluster.config.voters if node != page.node.config.node
    )
    operator_login = Login("token", "", b"r" * 32)
    root = page.open("/summary?tube=other", login=operator_login)
    cluster.run(50)
    assert newest(root)["queue"]["ready"] == 2
    grants = [g.AddGrant("root", g.Grant(right, "own")) for right in (Right.WORK, Right.READ)]
    run(cluster, c.LogIn(0, operator_login), c.ChangeAccess(0, grants))
    worker = Client(cluster, cluster.leader)
    number = worker.session.number
    for command in (c.LogIn(number, operator_login), c.Watch(number, "own"), c.Reserve(number, 0)):
        worker.submit(command)
    for viewer, shown in ((login, None), (operator_login, "root")):
        own = page.open("/summary?tube=own", login=viewer)
        cluster.run(2_100)
        assert [row["user"] for row in newest(own)["tube"]["worker_list"]] == [shown]
    run(cluster, c.LogIn(0, operator_login), c.ChangeAccess(0, [g.RemoveToken("ann", "t")]))
    cluster.run(2_100)
    assert [event for _, event, _ in stream.take_events()][-1] == "over"
    assert stream.is_finished


# -- the table of tubes ---------------------------------------------------------------------------


def test_age_of_oldest_ready_job_ignores_priorities():
    cluster, page = open_page()
    put(cluster, "a", pri=9)
    cluster.run(5_000)
    put(cluster, "a", pri=1)
    machine = page.node.machine
    view = page.summary._table.view(machine, machine.tubes["a"], machine.now_ms)
    assert view.oldest_s == (machine.now_ms - machine.jobs[1].created_ms) / 1000 > 4


def test_tubes_are_sorted_by_the_age_that_is_shown():
    cluster, page = open_page()
    put(cluster, "a", pri=9)
    cluster.run(1_000)
    put(cluster, "b")
    cluster.run(1_000)
    put(cluster, "a", pri=1)  # the next job of this tube, but not its oldest
    wanted = TubePage(sort="oldest", having="ready")
    rows = page.summary._table.page(page.node.machine, wanted, None)
    assert [tube.name for tube in rows.tubes] == ["a", "b"]


def test_order_of_tubes_is_cached(monkeypatch):
    cluster, page = open_page()
    put(cluster, "a")
    table, machine = page.summary._table, page.node.machine
    now = [1_000.0]
    monkeypatch.setattr("raftd.server.web.v1.tube_listing.time.monotonic", lambda: now[0])

    def names() -> list[str]:
        found: list[list[str]] = []
        table.refresh(
            machine,
            "ready",
            lambda: found.append(
                [tube.name for tube in table.page(machine, TubePage(sort="ready"), None).tubes]
            ),
        )
        cluster.run(20)
        (result,) = found
        return result

    assert names() == ["a", "default"]
    put(cluster, "default", 2)
    assert names() == ["a", "default"]  # from the cache
    now[0] += SORT_CACHE_S
    assert names() == ["default", "a"]


def test_many_tubes_are_sorted_in_slices_and_paged(monkeypatch):
    monkeypatch.setattr("raftd.server.web.v1.tube_listing.TUBES_PER_SORT_RUN", 4)
    cluster, page = open_page()
    for number in range(11):
        put(cluster, f"t{number:02}", number % 5 + 1)
    table, machine = page.summary._table, page.node.machine
    done: list[int] = []
    for waiting in range(2):
        table.refresh(machine, "ready", lambda waiting=waiting: done.append(waiting))
    assert done == []
    assert cluster.run(100, lambda: done == [0, 1])
    found, after = [], ""
    while True:
        rows = table.page(
            machine, TubePage(sort="ready", limit=3, after=after, having="ready"), None
        )
        found += [(-len(tube.ready), tube.name) for tube in rows.tubes]
        after = rows.after
        if not rows.more:
            break
    assert found == sorted(found)
    assert len(found) == 11


@pytest.mark.parametrize("sort", ["name", "ready", "bytes", "in", "oldest", "waiting"])
def test_each_tube_is_on_one_page(sort):
    cluster, page = open_page()
    for number in range(7):
        put(cluster, f"t{number}", number % 3 + 1)
    page.sample()
    machine, found, after = page.node.machine, [], ""
    while True:
        rows = page.summary._table.page(
            machine, TubePage(sort=sort, limit=3, contains="t", after=after), None
        )
        found += [tube.name for tube in rows.tubes]
        after = rows.after
        if not rows.more:
            break
    assert sorted(found) == sorted(name for name in machine.tubes if "t" in name)


# -- browser sessions -----------------------------------------------------------------------------


def test_browser_sessions_expire_and_are_limited():
    clock = Clock()
    sessions = BrowserSessions(clock, "c", 1)
    first = sessions.begin(Login("local", "ann"), "ann", False)
    cookie = sessions.cookie(first, False).partition(";")[0]
    assert sessions.find(cookie, False) is first
    assert sessions.find(f"a=b; {cookie}", False) is first
    assert sessions.find(cookie, True) is None  # the cookie has another name over TLS
    assert BrowserSessions(clock, "another", 1).find(cookie, False) is None
    for _ in range(2 * MAX_SESSIONS_PER_USER):
        last = sessions.begin(Login("local", "bob"), "bob", False)
    assert not first.has_ended  # the limit applies to each user
    assert not last.has_ended
    assert len(sessions._sessions) == 1 + MAX_SESSIONS_PER_USER
    for number in range(MAX_BROWSER_SESSIONS):
        sessions.begin(Login("local", "x"), str(number), False)
    assert len(sessions._sessions) == MAX_BROWSER_SESSIONS
    assert last.has_ended
    newest = sessions.begin(Login("local", "ann"), "ann", False)
    clock.advance(SESSION_LIFETIME_S)
    assert newest.has_ended
    assert sessions.find(sessions.cookie(newest, False).partition(";")[0], False) is None


def test_unusual_cookies_are_parsed_in_bounded_time():
    sessions = BrowserSessions(Clock(), "c", 1)
    cookie = sessions.cookie(sessions.begin(Login("local", "ann"), "ann", False), False).partition(
        ";"
    )[0]
    for unusual in ('prefs={"a":1}', "x", "=v", "a=b c", 'a="' + '\\"' * 1_000 + '"', "é=1", ";;;"):
        assert sessions.find(f"{unusual}; {cookie}", False) is not None
    lookups = Counter[str]()
    sessions._sessions = type(
        "Counted", (dict,), {"get": lambda self, key: lookups.update([key])}
    )()
    sessions.find('a="' + '\\"' * 1_000_000, False)
    assert not lookups


@pytest.mark.parametrize(
    "cookies",
    [
        None,
        "",
        "raftd-1",
        "raftd-1=",
        'raftd-1="',
        "a=b; =; raftd-1=x",
        "raftd-1=é",
        "\0=x",
        "[]=1; raftd-1=x",
    ],
)
def test_invalid_cookies_identify_no_session(cookies):
    assert BrowserSessions(Clock(), "c", 1).find(cookies, False) is None
