"""The dashboard in a real browser."""

import json
import re
import signal
import subprocess
import sys
import time
from typing import Any

import pytest

from raftd.client import Client
from raftd.common.passwords import hash_token
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import ALL_TUBES, Grant, Right
from raftd.protocol.wire import client as w
from raftd.server.node.monitoring.series import FIELDS
from raftd.tasks import App
from raftd.testing.local_cluster import wait_for
from tests.clusters.dashboard.conftest import get_origin
from tests.clusters.dashboard.harness import (
    PHONE,
    confirm,
    find_violations,
    get_tile,
    press,
    wait_for_message,
    wait_for_tile,
)
from tests.clusters.harness import ProcessCluster
from tests.packages.client.harness import url

pytestmark = [pytest.mark.browser, pytest.mark.slow]

SCRIPT = "<script>alert('body')</script><img src=x onerror=alert(1)>"


def wait_for_expression(page: Any, expression: str) -> None:
    """Wait until a JavaScript expression is true.

    `Page.wait_for_function` cannot be used, as the content security policy of the page forbids
    `eval`.
    """
    wait_for(lambda: page.evaluate(expression), description=expression)


def patch_summaries(page: Any, script: str) -> None:
    """Run JavaScript that changes `summary` before the page receives it."""
    page.evaluate(
        f"""async () => {{
            const {{ handlers }} = (await import("/page/app.js")).live;
            const receive = handlers.summaryReceived;
            handlers.summaryReceived = (summary) => {{ {script}; receive(summary); }};
        }}"""
    )


# -- views ----------------------------------------------------------------------------------------


def test_overview_shows_the_leader_on_each_node(cluster, open_page):
    leader = cluster.leader()
    for node in cluster.nodes:
        page = open_page(get_origin(cluster, node))
        page.get_by_text(f"Node {leader} is the leader in term").wait_for()
        page.get_by_text("All 3 nodes are connected.").wait_for()
        page.get_by_role("link", name="Details").click()
        picture = page.locator(".cluster-picture svg").get_attribute("aria-label")
        assert f"node {leader}: ★ leader" in picture
        assert picture.count("follower") == 2


def test_new_job_appears_without_a_reload(cluster, queue, open_page):
    """The delay is only printed, as it depends on the load of the machine."""
    page = open_page(get_origin(cluster, 1), "#/tube/seen")
    page.get_by_text("The tube does not exist").wait_for()
    page.evaluate(
        """() => new MutationObserver(() => {
            if (document.querySelector(".tiles")) window.seen ??= Date.now();
        })
            .observe(document.getElementById("page"), { childList: true, subtree: true })"""
    )
    before = time.time() * 1000
    queue.put("seen", "x")
    wait_for_expression(page, "window.seen")
    print(f"a put was visible after {page.evaluate('window.seen') - before:.0f} ms")
    wait_for_tile(page, "Ready", "1")


def test_buried_job_can_be_kicked(cluster, queue, open_page):
    queue.put("buried", "x")
    queue.reserve("buried").bury()
    page = open_page(get_origin(cluster, 2), "#/tube/buried")
    page.get_by_text("1 job is buried until kicked.").wait_for()
    page.get_by_role("button", name="buried 1").click()
    page.get_by_role("columnheader", name="Buried").wait_for()
    press(page, "Kick buried jobs …")
    confirm(page, "Kick jobs")
    wait_for_message(page, "Kicked 1 job.")
    wait_for_tile(page, "Buried", "0")
    assert queue.stats("buried").ready == 1


def test_job_page_shows_body_state_and_history(cluster, queue, open_page):
    id = queue.put("walk", json.dumps({"to": "ann", "deep": [1, {"x": None}]}))
    page = open_page(get_origin(cluster, 3), "#/tubes")
    page.get_by_label("Name contains").fill("walk")
    page.get_by_role("link", name="walk", exact=True).click()
    page.get_by_role("link", name=f"#{id}").click()
    page.get_by_role("heading", name=f"Job {id}").wait_for()
    assert '"to": "ann"' in page.locator("pre.body").inner_text()
    page.get_by_role("button", name="Bytes").click()
    page.locator("pre.body", has_text="000000  7b 22 74 6f").wait_for()
    assert "put" in page.get_by_role("region", name="Events").inner_text()
    queue.reserve("walk")
    page.get_by_text("reserved", exact=True).first.wait_for()  # the page updates automatically
    page.get_by_text("Reserved by").wait_for()


def test_dead_job_has_the_same_failed_attempts_in_all_views(cluster, queue, open_page):
    queue.set_policy("fails", {"max_attempts": 1, "dead_letter": "fails-dead"})
    id = queue.put("fails", "x")
    queue.reserve("fails").fail("no route")
    page = open_page(get_origin(cluster, 1), "#/tube/fails-dead")
    row = page.locator("tbody tr", has_text=f"#{id}")
    assert row.locator("td.number").last.inner_text() == "1"
    row.get_by_role("link", name=f"#{id}").click()
    page.locator(".facts div", has_text=re.compile("^Failed attempts1$")).wait_for()


def test_history_of_dead_job_names_the_policy_and_the_client(cluster, queue, open_page):
    queue.set_policy("dies", {"max_attempts": 1})
    id = queue.put("dies", "x")
    with Client(url(cluster), name="mailer-1") as worker:
        worker.reserve("dies").fail("no route")
    page = open_page(get_origin(cluster, 1), f"#/job/{id}")
    rows = page.get_by_role("region", name="Events").locator("tbody tr")
    assert "policy" in rows.filter(has_text="dead").inner_text()
    assert "mailer-1" in rows.filter(has_text="failed").inner_text()


def test_html_in_bodies_and_names_is_shown_as_text(cluster, queue, open_page):
    id = queue.put("hostile", SCRIPT)
    error = "<b>not bold</b>" + SCRIPT
    queue.set_policy("hostile", {"max_attempts": 1})
    queue.reserve("hostile").fail(error)
    page = open_page(get_origin(cluster, 1), f"#/job/{id}")
    page.get_by_role("heading", name=f"Job {id}").wait_for()
    page.locator("pre.body").wait_for()
    assert page.locator("pre.body").inner_text() == SCRIPT
    assert error in page.locator(".facts").inner_text()
    page.goto(f"{get_origin(cluster, 1)}/#/tube/{'%3Cimg src=x onerror=alert(1)%3E'}")
    page.get_by_role("heading", name="<img src=x onerror=alert(1)>").wait_for()
    assert page.locator("main img, main script, main b b").count() == 0
    assert page.evaluate("document.querySelectorAll('script').length") == 1


def test_tubes_can_be_sorted_filtered_and_paged(cluster, queue, open_page):
    with connect_to_leader(cluster) as leader_queue:
        for number in range(120):
            leader_queue.put(f"many-{number:03}", "x")
        for _ in range(3):
            leader_queue.put("many-077", "x")
    page = open_page(get_origin(cluster, 1), "#/tubes")
    page.get_by_label("Name contains").fill("many-")
    wait_for_expression(page, """document.querySelector("tbody th")?.textContent === "many-077" """)
    assert page.locator("tbody tr").count() == 50
    press(page, "Next →")
    page.get_by_text("page 2").wait_for()
    # the button is enabled when the start of the next page is known
    page.locator(".page-next:enabled").wait_for()
    page.keyboard.press("n")
    page.get_by_text("page 3").wait_for()
    wait_for_expression(page, """document.querySelectorAll("tbody tr").length === 20""")
    page.keyboard.press("p")
    page.get_by_text("page 2").wait_for()
    page.get_by_label("Name contains").fill("many-119")
    wait_for_expression(page, """document.querySelectorAll("tbody tr").length === 1""")
    page.get_by_label("Name contains").fill("no such tube")
    page.get_by_text("No tube matches the filter.").wait_for()
    page.get_by_label("Name contains").fill("many-")
    page.get_by_role("button", name="Tube", exact=True).click()
    wait_for_expression(page, """document.querySelector("tbody th")?.textContent === "many-000" """)
    assert page.locator("th[aria-sort=ascending]").inner_text().startswith("Tube")


def connect_to_leader(cluster: ProcessCluster) -> Client:
    return Client("raftd://{}:{}".format(*cluster.address(cluster.leader(), "client")), timeout=20)


def test_tube_page_shows_why_jobs_are_waiting(cluster, queue, open_page):
    queue.put("stuck", "x")
    page = open_page(get_origin(cluster, 2), "#/tube/stuck")
    page.get_by_text("1 job is waiting. No worker holds or awaits a job.").wait_for()
    press(page, "Pause …")
    confirm(page, "Pause tube")
    page.get_by_text("The tube is paused until resumed.").wait_for()
    press(page, "Resume")
    wait_for_message(page, "Resumed stuck.")
    queue.reserve("stuck")
    page.get_by_text("All remaining jobs are reserved: 1 job.").wait_for()


def test_busy_workers_are_reported_without_a_momentary_count(cluster, queue, open_page):
    queue.put("busy", "x")
    page = open_page(get_origin(cluster, 1), "#/tube/busy")
    reason = "All workers are busy: 22 jobs done in a minute."
    patch_summaries(page, f"Object.assign(summary.tube, {{ reason: {reason!r}, workers: 6 }})")
    page.get_by_text(f"1 job is waiting. {reason}").wait_for()
    assert get_tile(page, "Workers") == "6"
    assert get_tile(page, "Reserved") == "0"


# -- actions --------------------------------------------------------------------------------------


def test_job_can_be_put_and_policy_can_be_set(cluster, queue, open_page):
    page = open_page(get_origin(cluster, 1), "#/tube/made", allow_errors=True)
    press(page, "Put a job …")
    page.get_by_label("Body", exact=True).fill("by hand")
    page.get_by_label("Headers").fill("tenant = a=17 ")
    confirm(page, "Put job")
    wait_for_message(page, " created.")
    job = queue.reserve("made", timeout=10)
    assert (job.body, job.headers) == (b"by hand", {"tenant": "a=17"})
    press(page, "Set a policy …")
    page.get_by_label("Policy (JSON)").fill('{"max_attempts": 0.5}')
    confirm(page, "Save")
    page.locator("dialog .problem").wait_for()
    page.get_by_label("Policy (JSON)").fill('{"time_limit_s": 4, "dead_letter": "made-dead"}')
    confirm(page, "Save")
    page.locator(".facts dd", has_text="made-dead").wait_for()
    assert queue.policy("made").policy.time_limit_s == 4


def test_change_of_a_declared_policy_is_shown_as_an_override(cluster, queue, open_page):
    app = App("declared", url=url(cluster))
    app.task(name="mail", rate=50)(lambda: None)
    app.apply()
    page = open_page(get_origin(cluster, 1), "#/tube/declared.mail")
    press(page, "Change …")
    field = page.get_by_label("Policy (JSON)")
    field.fill(field.input_value().replace('"rate": 50', '"rate": 5'))
    confirm(page, "Save")
    page.locator(".facts dd", has_text="5 override The task declares 50.").wait_for()
    assert page.locator(".facts .mark", has_text="override").count() == 1
    app.apply()
    assert queue.policy("declared.mail").policy.rate == 5


def test_all_jobs_in_one_state_can_be_deleted(cluster, queue, open_page):
    queue.put_many("full", ["delayed"] * 300, delay=1_000)
    queue.put("full", "ready")
    page = open_page(get_origin(cluster, 1), "#/tube/full")
    page.get_by_text("delayed 300").click()
    press(page, "Delete all delayed jobs …")
    page.get_by_text("300 jobs are deleted permanently").wait_for()
    confirm(page, "Delete 300")
    wait_for_message(page, "Deleted 300 jobs.")
    assert (queue.stats("full").ready, queue.stats("full").delayed) == (1, 0)


def test_delayed_jobs_can_be_kicked_while_others_stay_buried(cluster, queue, open_page):
    bury_jobs(queue, "later", 1)
    queue.put_many("later", ["x"] * 600, delay=1_000)
    page = open_page(get_origin(cluster, 1), "#/tube/later")
    press(page, "Kick delayed jobs …")
    confirm(page, "Kick jobs")
    wait_for_message(page, "Kicked 600 jobs.")
    assert (queue.stats("later").ready, queue.stats("later").buried) == (600, 1)


def test_workers_on_other_nodes_are_listed_by_name(cluster, queue, open_page):
    id = queue.put("staffed", "x")
    with Client("raftd://{}:{}".format(*cluster.address(2, "client")), name="<b>mailer") as worker:
        worker.reserve("staffed")
        page = open_page(get_origin(cluster, 1), "#/tube/staffed")
        row = page.get_by_role("region", name="Workers").locator("tbody tr")
        assert row.inner_text().split("\t") == ["<b>mailer", "1", f"#{id}", "node 2"]


def test_schedule_can_be_run_paused_and_removed(cluster, queue, open_page):
    queue.set_schedule("beat", {"tube": "beaten", "body": "x", "every_s": 3600})
    page = open_page(get_origin(cluster, 1), "#/schedules")
    row = page.locator("tr", has_text="beat")
    row.get_by_role("button", name="Run now").click()
    wait_for_message(page, " created.")
    assert queue.stats("beaten").ready == 1
    row.get_by_role("button", name="Pause").click()
    row.get_by_text("paused").first.wait_for()
    row.get_by_role("button", name="Remove …").click()
    confirm(page, "Remove")
    page.get_by_text("No schedules.").wait_for()


@pytest.mark.parametrize("name", [".", ".."])
def test_tubes_and_schedules_can_be_named_like_relative_paths(cluster, queue, open_page, name):
    queue.set_schedule(name, {"tube": name, "body": "x", "every_s": 3600})
    page = open_page(get_origin(cluster, 1), "#/schedules")
    row = page.locator("tr", has=page.get_by_role("link", name=name, exact=True))
    row.get_by_role("button", name="Run now").click()
    wait_for_message(page, " created.")
    row.get_by_role("button", name="Remove …").click()
    confirm(page, "Remove")
    wait_for_message(page, f"Removed {name}.")
    assert queue.schedule(name) is None
    page.get_by_role("link", name="Tubes").click()
    page.get_by_role("link", name=name, exact=True).click()
    page.get_by_role("link", name=f"#{queue.peek_next(name, 'ready').id}").wait_for()
    press(page, "Put a job …")
    confirm(page, "Put job")
    wait_for_tile(page, "Ready", "2")


def test_leadership_can_be_transferred_and_a_backup_downloaded(cluster, queue, open_page):
    leader = cluster.leader()
    other = next(node for node in cluster.nodes if node != leader)
    page = open_page(get_origin(cluster, leader), "#/nodes")
    page.locator("tbody tr").nth(other - 1).get_by_role("button", name="Make leader …").click()
    confirm(page, "Transfer leadership")
    wait_for_message(page, f"Node {other} is the leader.")
    page.locator("tbody tr").nth(other - 1).get_by_text("★ leader").wait_for()
    with page.expect_download() as download:
        page.get_by_role("link", name="Download a backup").click()
    assert re.fullmatch(r"raftd-\d+\.backup", download.value.suggested_filename)
    assert download.value.path().stat().st_size > 200


# -- node failures and sign-in --------------------------------------------------------------------


def test_failures_of_other_nodes_are_shown(tmp_path, open_page):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        own_node = next(node for node in cluster.nodes if node != leader)
        page = open_page(get_origin(cluster, own_node), allow_errors=True)
        page.get_by_text("All 3 nodes are connected.").wait_for()
        cluster.kill(leader)
        page.get_by_text(f"Node {own_node} is not connected to node {leader}.").wait_for()
        page.locator(".concerns li", has_text=f"Node {leader}").get_by_text("is down").wait_for()
        page.get_by_text(re.compile(rf"Node [^{leader}] is the leader in term")).wait_for()
        cluster.start(leader)
        page.get_by_text("All 3 nodes are connected.").wait_for()
        page.get_by_role("link", name="Details").click()
        page.locator(".log li").nth(1).wait_for()
        # without a majority, the page reports that no leader exists
        others = [node for node in cluster.nodes if node != own_node]
        for node in others:
            cluster.kill(node)
        page.locator(
            ".banner",
            has_text=re.compile("No leader for .* This node is connected to 1 of 3 nodes"),
        ).wait_for()
        for node in others:
            cluster.start(node)
        page.locator(".banner").wait_for(state="detached")


def test_failed_node_can_be_replaced(tmp_path, open_page):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.wait_for_followers()
        cluster.kill(3)
        cluster.leader()
        page = open_page(get_origin(cluster, 1), "#/nodes")
        press(page, "Replace …")
        page.get_by_label("To confirm").fill("3")
        confirm(page, "Remove and continue")
        command = page.locator(".command").inner_text().replace("FILE", cluster.config.name)
        cluster.addresses[4] = cluster.addresses.pop(3)
        cluster.write_config(cluster.config, cluster.addresses)
        with subprocess.Popen([sys.executable, "-m", *command.split()], cwd=tmp_path) as node:
            try:
                page.locator("tr", has_text="node 4").get_by_text("follower").wait_for()
            finally:
                node.kill()
        page.close()  # otherwise it logs an error when its node stops


def test_auto_membership_needs_only_the_start_command(cluster, open_page):
    page = open_page(get_origin(cluster, 1), "#/nodes")
    patch_summaries(page, "summary.auto_membership = true; summary.nodes[2].is_heard = false;")
    for action in ("Replace …", "Add a node …"):
        press(page, action)
        assert page.locator(".command").inner_text().endswith("--node auto")
        assert page.locator("dialog button").all_inner_texts() == ["Close"]
        confirm(page, "Close")


def test_page_switches_to_another_node_when_its_node_fails(tmp_path, open_page):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        page = open_page(get_origin(cluster, 1), "#/tubes", allow_errors=True)
        page.get_by_text("in total").wait_for()
        cluster.kill(1)
        page.locator(".banner", has_text="Node 1 has not replied for").wait_for()
        page.locator(".banner", has_text="Switching to node").wait_for()
        page.wait_for_url(re.compile(rf"^{get_origin(cluster, 2)}|^{get_origin(cluster, 3)}"))
        page.get_by_role("heading", name="Tubes", exact=True).wait_for()
        assert page.url.endswith("#/tubes")


def test_page_shows_only_actions_that_the_user_is_allowed(tmp_path, open_page):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        with AdminConnection(cluster.address(1, "client"), 10) as first:
            grants = [g.AddGrant("root", Grant(right, ALL_TUBES)) for right in Right]
            users = [
                g.AddUser("root"),
                g.AddToken("root", "t", hash_token("raftd-root")),
                *grants,
            ]
            users += [
                g.AddUser("ann"),
                g.AddToken("ann", "t", hash_token("raftd-ann")),
                g.AddGrant("ann", Grant(Right.READ, "mail")),
            ]
            wait_for(
                lambda: (
                    first.send_request(w.ChangeAccessRequest(1, users)).reply == r.AccessChanged()
                ),
                description="the users",
            )
        page = open_page(get_origin(cluster, 1), "#/tube/mail", allow_errors=True)
        page.get_by_role("heading", name="Sign in to test").wait_for()
        page.get_by_label("Token").fill("raftd-wrong")
        press(page, "Sign in")
        page.get_by_text("Invalid, expired or revoked credentials").wait_for()
        page.get_by_label("Token").fill("raftd-root")
        press(page, "Sign in")
        press(page, "Put a job …")
        page.get_by_label("Body", exact=True).fill("hello")
        confirm(page, "Put job")
        wait_for_tile(page, "Ready", "1")
        page.reload()  # the cookie is sufficient
        wait_for_tile(page, "Ready", "1")
        press(page, "Sign out")
        page.get_by_label("Token").fill("raftd-ann")
        press(page, "Sign in")
        wait_for_tile(page, "Ready", "1")
        assert page.get_by_role("button", name="Put a job …").count() == 0
        page.get_by_role("cell", name="hello").wait_for()
        page.get_by_label("Body contains").fill("hell")
        page.get_by_text("1 job matches.").wait_for()
        assert page.get_by_role("button", name=re.compile("Cancel|Delete")).count() == 0
        page.locator(".chart", has_text="Ready jobs").locator("svg").wait_for()
        page.get_by_role("link", name="Overview").click()
        page.get_by_text("This page covers the tubes that you can read.").wait_for()
        assert page.locator("tbody th").all_inner_texts() == ["mail"]
        page.locator(".chart", has_text="Queue depth").locator("svg").wait_for()
        page.get_by_role("link", name="Nodes").click()
        page.get_by_text("You need the right to read all tubes").wait_for()
        press(page, "Sign out")
        page.get_by_label("Token").fill("raftd-root")
        page.get_by_label("Read-only").check()
        press(page, "Sign in")
        page.get_by_text("read only", exact=True).wait_for()
        page.get_by_role("link", name="Nodes").click()
        page.get_by_role("heading", name="Nodes").wait_for()
        assert page.get_by_role("button", name="Remove …").count() == 0


def test_memory_of_an_open_page_is_bounded(cluster, queue, open_page):
    page = open_page(get_origin(cluster, 1), "#/tubes")
    page.wait_for_selector("tbody th a")

    devtools = page.context.new_cdp_session(page)

    def measure_page() -> tuple[int, int]:
        devtools.send("HeapProfiler.collectGarbage")
        return page.evaluate("document.querySelectorAll('*').length"), page.evaluate(
            "performance.memory.usedJSHeapSize"
        )

    def send_summaries(times: int) -> None:
        """Send summaries to the page as if they had arrived over a long time."""
        page.evaluate(
            """async (times) => {
                const { live, state } = await import("/page/app.js");
                for (let round = 0; round < times; round += 1) {
                    live.handlers.summaryReceived({
                        ...state.summary, tubes: structuredClone(state.summary.tubes),
                    });
                    if (round % 100 === 0) await new Promise(requestAnimationFrame);
                }
            }""",
            times,
        )

    send_summaries(2_000)
    before = measure_page()
    send_summaries(10_000)
    after = measure_page()
    print(f"elements {before[0]} -> {after[0]}, heap {before[1] >> 10} -> {after[1] >> 10} KiB")
    assert after[0] < before[0] + 100  # the tubes of other tests can change meanwhile
    assert after[1] < before[1] + (8 << 20)


# -- accessibility --------------------------------------------------------------------------------

VIEWS = (
    "#/",
    "#/tubes",
    "#/tube/kinds",
    "#/job/KIND",
    "#/workers",
    "#/schedules",
    "#/nodes",
    "#/users",
)


@pytest.mark.parametrize(
    "options", [{}, {"color_scheme": "dark"}, PHONE], ids=["light", "dark", "phone"]
)
def test_pages_are_accessible_and_fit_the_screen(cluster, queue, open_page, options):
    id = queue.put("kinds", '{"a": 1}')
    queue.set_policy("kinds", {"max_attempts": 3})
    queue.set_schedule("beat", {"tube": "kinds", "body": "x", "every_s": 3600})
    page = open_page(get_origin(cluster, 1), **options)
    problems = []
    for view in VIEWS:
        page.goto(f"{get_origin(cluster, 1)}/{view.replace('KIND', str(id))}")
        page.locator("h1").wait_for()
        wait_for_expression(
            page, "!document.querySelector('main').textContent.includes('Loading …')"
        )
        problems += [f"{view}: {problem}" for problem in find_violations(page)]
    page.goto(f"{get_origin(cluster, 1)}/#/tube/kinds")
    press(page, "Put a job …")
    page.locator("dialog").wait_for()
    problems += [f"a dialog: {problem}" for problem in find_violations(page)]
    assert problems == []


def test_dashboard_can_be_used_with_the_keyboard(cluster, queue, open_page):
    queue.put("keys", "x")
    page = open_page(get_origin(cluster, 1))
    page.get_by_role("heading", name="Overview").wait_for()
    page.keyboard.press("g")
    page.keyboard.press("t")
    page.get_by_role("heading", name="Tubes", exact=True).wait_for()
    page.keyboard.press("/")
    page.keyboard.type("keys")
    wait_for_expression(page, """document.querySelectorAll("tbody th a").length === 1""")
    for _ in range(20):
        page.keyboard.press("Tab")
        if page.evaluate("document.activeElement.textContent") == "keys":
            break
    page.keyboard.press("Enter")
    page.get_by_role("heading", name="keys").wait_for()
    page.keyboard.press("?")
    page.get_by_role("heading", name="Keyboard shortcuts").wait_for()
    page.keyboard.press("Escape")
    page.locator("dialog").wait_for(state="detached")


def test_shortcut_applies_to_the_view_that_the_previous_one_has_opened(cluster, open_page):
    page = open_page(get_origin(cluster, 1))
    page.get_by_role("heading", name="Overview").wait_for()
    focused = page.evaluate(
        """() => {
            for (const key of "gt/") dispatchEvent(new KeyboardEvent("keydown", { key }));
            return document.activeElement.type;
        }"""
    )
    assert focused == "search"
    page.go_back()
    page.get_by_role("heading", name="Overview").wait_for()


def test_input_keeps_the_focus_when_a_banner_disappears(cluster, open_page):
    page = open_page(get_origin(cluster, 1), "#/tubes")
    patch_summaries(page, "summary.queue.is_out_of_memory = !window.hasMemory")
    banner = page.get_by_text("a node has reached its memory limit")
    banner.wait_for()
    page.get_by_label("Name contains").focus()
    page.evaluate("window.hasMemory = true")
    banner.wait_for(state="detached")
    assert page.evaluate("document.activeElement.type") == "search"


def test_job_is_opened_by_its_id(cluster, queue, open_page):
    id = queue.put("found", "the body")
    page = open_page(get_origin(cluster, 1), "#/nodes")
    page.get_by_role("heading", name="Nodes").wait_for()
    page.keyboard.press("j")
    page.keyboard.type(f"#{id}")
    page.keyboard.press("Enter")
    page.get_by_role("heading", name=f"Job {id}").wait_for()
    page.locator("pre.body", has_text="the body").wait_for()
    assert page.get_by_label("Go to job").input_value() == ""


def test_charts_show_the_values_at_the_pointer(cluster, open_page):
    page = open_page(get_origin(cluster, 1))
    page.route(
        "**/v1/series?**",
        lambda route: route.fulfill(json={name: [10, 20, 30] for name in FIELDS} | {"step_s": 60}),
    )
    press(page, "15 minutes")
    chart = page.locator(".chart", has_text="Queue depth")
    legend = chart.locator(".legend")
    legend.get_by_text("ready 30").wait_for()
    chart.scroll_into_view_if_needed()
    box = chart.locator("svg").bounding_box()
    left, right = (68 / 560 * box["width"], 554 / 560 * box["width"])  # of the plot area
    page.mouse.move(box["x"] + left + 0.45 * (right - left), box["y"] + 50)
    legend.get_by_text("ready 20").wait_for()
    chart.get_by_text("60 s ago").wait_for()
    page.locator(".chart", has_text="Jobs per second").get_by_text("new 20/s").wait_for()
    page.mouse.move(5, 5)
    legend.get_by_text("ready 30").wait_for()


def test_nodes_table_fits_a_laptop_and_actions_are_last(cluster, open_page):
    page = open_page(get_origin(cluster, 1), "#/nodes")
    page.get_by_text("3 nodes, all connected.").wait_for()
    patch_summaries(
        page,
        """for (const { status } of summary.nodes) {
            const snapshot = { snapshot_index: 123456789, snapshot_bytes: 987654321 };
            const sizes = { log_bytes: 1e8, free_bytes: 9.87e11, applied_index: 123456789 };
            const memory = { memory_bytes: 987654321, max_memory_bytes: 999e6 };
            Object.assign(status ?? {}, snapshot, sizes, memory, { uptime_s: 1e6, clients: 1234 });
        }""",
    )
    page.get_by_text("entry 123,456,789").first.wait_for()
    page.get_by_text("of 952.7 MiB").first.wait_for()
    assert page.evaluate(
        "(({ scrollWidth, clientWidth }) => scrollWidth <= clientWidth)"
        "(document.querySelector('.scroll'))"
    )
    assert page.locator("thead th").last.inner_text() == "Actions"


def test_actions_are_on_the_screen_of_a_phone(cluster, queue, open_page):
    queue.set_schedule("beat", {"tube": "kinds", "body": "x", "every_s": 3600})
    page = open_page(get_origin(cluster, 1), **PHONE)
    for view, action in (("Schedules", "Run now"), ("Nodes", "Make leader …")):
        page.get_by_role("navigation", name="Views").get_by_role("link", name=view).click()
        box = page.get_by_role("button", name=action).first.bounding_box()
        assert box["x"] + box["width"] <= PHONE["viewport"]["width"]
    queue.set_schedule("beat", None)


def test_color_scheme_is_saved(cluster, open_page):
    page = open_page(get_origin(cluster, 1))
    dark_button = page.get_by_role("button", name="Use dark colors")
    dark_button.click()
    page.reload()
    page.get_by_role("button", name="Use light colors").wait_for()
    assert page.evaluate("getComputedStyle(document.documentElement).colorScheme") == "dark"


# -- slow nodes and fast users --------------------------------------------------------------------


def bury_jobs(queue: Client, tube: str, count: int) -> None:
    for number in range(count):
        queue.put(tube, str(number))
    for _ in range(count):
        queue.reserve(tube).bury()


def test_page_switches_to_another_node_when_its_node_does_not_reply(tmp_path, open_page):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        page = open_page(get_origin(cluster, 1), "#/nodes", allow_errors=True)
        page.get_by_text("3 nodes, all connected.").wait_for()
        cluster.running[1].process.send_signal(signal.SIGSTOP)
        page.locator(".banner", has_text="Node 1 has not replied for").wait_for()
        page.wait_for_url(re.compile(rf"^{get_origin(cluster, 2)}|^{get_origin(cluster, 3)}"))
        wait_for_message(page, "Node 1 did not reply. This is node")


def test_double_click_puts_one_job(cluster, queue, open_page):
    page = open_page(get_origin(cluster, 1), "#/tube/doubled")
    press(page, "Put a job …")
    page.get_by_label("Body", exact=True).fill("once")
    page.locator("dialog").get_by_role("button", name="Put job").dblclick()
    wait_for_message(page, " created.")
    page.locator("dialog").wait_for(state="detached")
    assert queue.stats("doubled").ready == 1


def test_large_numbers_in_bodies_are_not_rounded(cluster, queue, open_page):
    id = queue.put("exact", '{"id": 12345678901234567890}')
    page = open_page(get_origin(cluster, 1), f"#/job/{id}")
    page.locator("pre.body").wait_for()
    assert page.locator("pre.body").inner_text() == '{"id": 12345678901234567890}'


def test_fast_paging_shows_the_matching_page(cluster, queue, open_page):
    for number in range(160):
        queue.put(f"quick-{number:03}", "x")
    page = open_page(get_origin(cluster, 2), "#/tubes")
    page.get_by_label("Name contains").fill("quick-")
    page.get_by_role("button", name="Tube", exact=True).click()
    wait_for_expression(page, 'document.querySelectorAll("tbody tr").length === 50')
    for _ in range(5):
        page.keyboard.press("n")
    wait_for(
        lambda: (
            page.locator("tbody th").first.inner_text()
            == f"quick-{50 * (get_page_number(page) - 1):03}"
        ),
        description="the content of the page with this number",
    )


def test_key_right_after_sorting_does_not_use_the_cursor_of_the_previous_order(
    cluster, queue, open_page
):
    for number in (*range(60), 59):
        queue.put(f"resorted-{number:02}", "x")
    page = open_page(get_origin(cluster, 2), "#/tubes")
    page.get_by_label("Name contains").fill("resorted-")
    page.locator("tbody tr:first-child", has_text="resorted-59").wait_for()
    page.locator(".page-next:enabled").wait_for()
    # The browser cannot render a frame between these two events.
    page.get_by_role("button", name="Tube", exact=True).evaluate(
        """(button) => {
            button.click();
            dispatchEvent(new KeyboardEvent("keydown", { key: "n" }));
        }"""
    )
    page.locator("tbody tr:first-child", has_text="resorted-00").wait_for()
    assert get_page_number(page) == 1


def test_tube_list_does_not_use_the_cursor_of_the_previous_view(cluster, queue, open_page):
    for number in range(60):
        queue.put(f"viewed-{number:02}", "x")
    page = open_page(get_origin(cluster, 2), "#/tubes")
    page.locator(".page-next:enabled").wait_for()
    page.route("**/summary?*", lambda route: None)  # no reply
    page.goto(f"{get_origin(cluster, 2)}/#/tubes/buried")
    page.get_by_text("Loading …").wait_for()
    assert page.locator(".page-next:enabled").count() == 0


@pytest.mark.parametrize(
    ("view", "path", "rows"),
    [("schedules", "schedules", "schedules"), ("users", "audit", "records")],
)
def test_late_reply_does_not_replace_the_current_page(cluster, open_page, view, path, rows):
    def reply(route, text):
        schedule = {"name": text, "schedule": {"tube": "t", "every_s": 1}, "put": 0, "skipped": 0}
        record = {"number": 7, "time": "2026-01-01T00:00:00Z", "what": text}
        route.fulfill(json={rows: [schedule | record], "more": True})

    late = []
    page = open_page(get_origin(cluster, 1))
    page.route(f"**/v1/{path}*", lambda route: reply(route, "first page"))
    page.route(re.compile(f"/v1/{path}.(after|before)="), lambda route: late.append(route))
    page.goto(f"{get_origin(cluster, 1)}/#/{view}")
    press(page, "Next →")
    wait_for(lambda: get_page_number(page) == 2 and late)
    press(page, "← Previous")
    page.locator(".page-next:enabled").wait_for()
    reply(late[0], "second page")
    late[0].request.response().finished()
    # The page handles the reply before that of a later request, and draws it in the next frame.
    page.evaluate("fetch('/healthz').then(() => new Promise(requestAnimationFrame))")
    assert get_page_number(page) == 1
    assert "first page" in page.locator("tbody").last.inner_text()


def test_view_can_be_chosen_before_the_session_is_known(cluster, open_page):
    page, held = open_page(get_origin(cluster, 1), "healthz", allow_errors=True), []
    page.route("**/v1/session", lambda route: held.append(route), times=1)
    page.goto(get_origin(cluster, 1))
    wait_for(lambda: page.evaluate("true") and held)
    page.goto(f"{get_origin(cluster, 1)}/#/users")
    page.evaluate("new Promise(requestAnimationFrame)")
    held[0].continue_()
    page.get_by_role("heading", name="Users", exact=True).wait_for()


def get_page_number(page: Any) -> int:
    return int(page.locator(".pager span").inner_text().removeprefix("page "))
