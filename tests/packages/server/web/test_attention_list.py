"""The list of concerns in `/summary`, on simulated nodes."""

import time

import pytest
from msgspec.structs import replace

from raftd.common.passwords import hash_token
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import users as g
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.users import Login, Right
from raftd.server.listeners.attention.concerns import MAX_CONCERNS
from raftd.server.listeners.auth.read_permissions import Permissions
from raftd.server.listeners.runtime.deferreds import run_at_once
from tests.packages.server.web.pages import Page, newest, open_page, put, run
from tests.support.pauses import collect_like_a_node

pytestmark = [pytest.mark.extended, pytest.mark.timed, pytest.mark.usefixtures("ignore_real_time")]

OVERVIEW = "/summary?attention=true&limit=8&sort=busy&purpose=jobs"
JOB = o.NewJob(1, 0, 600_000, b"x")
ANN, ROOT = (Login("token", "", hash_token(name)) for name in ("ann", "root"))


def list_concerns(page: Page, login: Login | None = None) -> list[str]:
    """Open an overview, and return the subject, name and kinds of symptoms of each concern."""
    stream = page.open(OVERVIEW, login=login)
    page.cluster.run(2_200)
    page.last.stopProducing()
    return [
        " ".join([found["subject"], found["name"], *(item["kind"] for item in found["symptoms"])])
        for found in newest(stream)["attention"]["concerns"]
    ]


def pass_time(cluster: SimCluster, seconds: int) -> None:
    cluster.scheduler.run(cluster.scheduler.now_us + seconds * 1_000_000)


def fill(cluster: SimCluster, **jobs: int) -> None:
    """Make tubes full with these numbers of jobs."""
    changes = [PolicyChange(name, Policy(max_jobs=count)) for name, count in jobs.items()]
    puts = [c.PutMany(0, name, [JOB] * count) for name, count in jobs.items()]
    run(cluster, c.SetPolicies(0, changes), *puts)


def add_users(cluster: SimCluster, readable: str) -> None:
    changes = [
        *(g.AddUser(name) for name in ("ann", "root")),
        *(g.AddToken(name, "t", hash_token(name)) for name in ("ann", "root")),
        *(g.AddGrant("root", g.Grant(right, g.ALL_TUBES)) for right in Right),
        g.AddGrant("ann", g.Grant(Right.READ, readable)),
    ]
    run(cluster, c.ChangeAccess(0, changes))


def test_node_that_replays_its_log_reports_no_symptoms_of_the_past(monkeypatch):
    cluster, page = open_page()
    fill(cluster, mail=5)
    assert list_concerns(page) == ["tube mail full"]
    log = page.node.raft.log
    monkeypatch.setattr(log, "commit_index", log.applied_index + 5_000)
    concerns = run_at_once(page.attention.export(MAX_CONCERNS))
    assert [(each.subject, each.symptoms[0].kind) for each in concerns] == [
        ("node", "node-lagging")
    ]


def test_members_that_cause_rejections_are_concerns():
    cluster, page = open_page()
    for disk in cluster.disks.values():
        disk.limit_free_space(64 << 20)
    cluster.run(3_000)
    stream = page.open(OVERVIEW)
    cluster.run(2_200)
    texts = [found["symptoms"][0]["text"] for found in newest(stream)["attention"]["concerns"]]
    assert texts
    assert all(text.startswith("New jobs are rejected: too few nodes have") for text in texts)


def test_level_of_a_node_is_that_of_its_worst_symptom():
    _, page = open_page(1)
    status = replace(
        page.node.statuses.get_local_status(),
        free_bytes=page.node.config.min_free_disk_bytes * 3 // 2,
        memory_bytes=1 << 30,
        max_memory_bytes=1 << 30,
    )
    (concern,) = page.attention.describe(Permissions(page.node, None), [], {1: status}).concerns
    assert [symptom.level for symptom in concern.symptoms] == ["critical", "warning"]


def test_healthy_cluster_has_no_concerns_even_before_members_reply():
    cluster, page = open_page()
    put(cluster, "new")
    stream = page.open(OVERVIEW)
    cluster.run(2_200)
    views = [summary["attention"] for _, _, summary in stream.take_events()]
    assert views[-1] == {"concerns": [], "more": False}
    assert all(view in (None, views[-1]) for view in views)


def test_worst_concerns_come_first_and_stored_results_are_none():
    cluster, page = open_page()
    put(cluster, "waiting", 50)
    put(cluster, "results;tasks")
    fill(cluster, small=2, large=9)
    pass_time(cluster, 30)
    down = 6 - cluster.leader - page.node.config.node
    cluster.crash(down)
    assert list_concerns(page) == [
        "tube large full no-workers",
        "tube small full no-workers",
        f"node {down} node-down",
        "tube waiting no-workers",
    ]


def test_lost_jobs_outrank_failures_whose_retries_succeed():
    cluster, page = open_page(1)
    run(cluster, c.SetPolicies(0, [PolicyChange("codes", Policy(ttl_ms=100))]))
    put(cluster, "codes", 2)
    put(cluster, "partner", 10)
    for id in range(3, 13):
        attempt = (c.ReserveJob(0, id), c.Perform(0, o.Fail([(id, 0)], error="503")))
        run(cluster, *attempt * 3, c.ReserveJob(0, id), c.Delete(0, id))
    page.sample()
    assert list_concerns(page) == ["tube codes lost", "tube partner failures"]


def test_deaths_of_the_cluster_are_listed_only_if_no_tube_explains_them():
    cluster, page = open_page(1)
    run(cluster, c.SetPolicies(0, [PolicyChange("t", Policy(dead_letter="dead"))]))
    page.attention.observe()
    put(cluster, "t", 21)
    ids = range(1, 22)
    dead_letter = c.Perform(0, o.DeadLetter([(id, 0) for id in ids]))
    run(cluster, *(c.ReserveJob(0, id) for id in ids), dead_letter)
    page.sample()
    page.attention.observe()
    assert list_concerns(page) == ["tube t failures dead"]
    run(cluster, *(c.Delete(0, id) for id in ids))
    cluster_concern = f"cluster {page.node.config.cluster} deaths"
    assert list_concerns(page) == ["tube t failures", cluster_concern]
    add_users(cluster, "t")
    assert list_concerns(page, ANN) == ["tube t failures"]


def test_open_overview_follows_changes():
    cluster, page = open_page()
    stream = page.open(OVERVIEW)
    fill(cluster, t=1)
    pass_time(cluster, 8)
    assert len(newest(stream)["attention"]["concerns"]) == 1
    run(cluster, c.Delete(0, 1))
    pass_time(cluster, 1)
    assert newest(stream)["attention"]["concerns"] == []


def test_outdated_ranking_is_not_shown_as_health():
    cluster, page = open_page()
    assert list_concerns(page) == []
    fill(cluster, t=1)
    pass_time(cluster, 20)
    stream = page.open(OVERVIEW)
    cluster.run(100)
    views = [summary["attention"] for _, _, summary in stream.take_events()]
    assert views[-1] is not None
    assert all(view is None or view["concerns"] for view in views)


def test_user_sees_only_readable_tubes_even_behind_many_others():
    cluster, page = open_page()
    fill(cluster, own=1, **{f"other{number}": 2 for number in range(MAX_CONCERNS + 1)})
    add_users(cluster, "own")
    cluster.crash(6 - cluster.leader - page.node.config.node)
    for login, count, more in ((ANN, 1, False), (ROOT, MAX_CONCERNS, True)):
        stream = page.open(OVERVIEW, login=login)
        cluster.run(2_200)
        attention = newest(stream)["attention"]
        assert (len(attention["concerns"]), attention["more"]) == (count, more)
    assert list_concerns(page, ANN) == ["tube own full"]


def test_schedule_is_a_concern_until_it_puts_a_job_again():
    cluster, page = open_page(1)
    plan = o.Plan("hidden", o.NewJob(1, 600_000, 1_000, b"x"), every_ms=10_000, skips_overlap=True)
    run(cluster, c.ChangeSchedule(0, o.SetSchedule("beat", plan)))
    add_users(cluster, "own")

    def observe(seconds: int) -> list[str]:
        for _ in range(seconds // 5):
            pass_time(cluster, 5)
            page.attention.observe()
        return list_concerns(page, ROOT)

    assert observe(40) == []
    assert observe(50) == ["schedule beat schedule"]
    assert list_concerns(page, ANN) == []
    run(cluster, c.LogIn(0, ROOT), c.Delete(0, 1))
    assert observe(15) == []


@pytest.mark.parametrize(
    ("options", "policy", "cause"),
    [
        ({"skips_overlap": True}, Policy(), "Its previous job has not finished."),
        ({}, Policy(max_jobs=1), "Its tube is full."),
    ],
)
def test_missed_schedule_names_its_cause(options, policy, cause):
    cluster, page = open_page(1)
    plan = o.Plan("t", o.NewJob(1, 600_000, 1_000, b"x"), every_ms=10_000, **options)
    schedule = c.ChangeSchedule(0, o.SetSchedule("beat", plan))
    run(cluster, c.SetPolicies(0, [PolicyChange("t", policy)]), schedule)
    for _ in range(18):
        pass_time(cluster, 5)
        page.attention.observe()
    concerns = run_at_once(page.attention.export(10))
    assert [item.symptoms[0].detail for item in concerns if item.name == "beat"] == [cause]


@pytest.mark.load
def test_overview_of_20_000_failing_tubes_does_not_pause_the_node():
    cluster, page = open_page(1)
    tubes = [f"tube-{number}" for number in range(20_000)]
    for start in range(0, len(tubes), 100):
        names, first = tubes[start : start + 100], page.node.machine.total_jobs + 1
        ids = [(id, 0) for id in range(first, first + 500)]
        run(
            cluster,
            *(c.PutMany(0, name, [JOB] * 5) for name in names),
            *(c.ReserveJob(0, id) for id, _ in ids),
            *(c.Perform(0, o.Fail(ids[at : at + 100], error="E")) for at in range(0, 500, 100)),
        )
    add_users(cluster, tubes[-1])
    page.sample()
    with collect_like_a_node():
        for login in (ROOT, ANN):
            stream, steps_s, scheduler = page.open(OVERVIEW, login=login), [], cluster.scheduler
            page.attention._next_scan_s = 0
            end_us, has_run = scheduler.now_us + 2_500_000, True
            while has_run:
                began_s = time.thread_time()
                has_run = scheduler.step(end_us)
                steps_s.append(time.thread_time() - began_s)
            page.last.stopProducing()
            concerns = newest(stream)["attention"]["concerns"]
            assert len(concerns) == (MAX_CONCERNS if login is ROOT else 1)
            print(f"longest step {max(steps_s) * 1000:.1f} ms of {sum(steps_s) * 1000:.0f} ms")
            assert max(steps_s) < 0.020
