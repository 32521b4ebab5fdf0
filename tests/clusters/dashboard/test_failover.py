"""Sessions and actions while nodes fail, with TLS and a separate address for each node."""

import signal
from collections.abc import Iterator
from typing import Any

import pytest

from raftd.client import Client
from raftd.common.passwords import hash_token
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.wire import client as w
from raftd.testing.local_cluster import wait_for
from tests.clusters.dashboard.harness import confirm, press, wait_for_message, wait_for_problem
from tests.clusters.secure import SecureCluster

pytestmark = [pytest.mark.browser, pytest.mark.slow]

TOKEN = "raftd-tester"


class SeparateHosts(SecureCluster):
    """Nodes at 127.0.0.1, 127.0.0.2 and so on, which a browser treats as different sites."""

    def __init__(self, directory, count):
        super().__init__(directory, count)
        self.tls_options = {"verify_clients": False}
        for node in self.nodes:
            self.addresses[node]["host"] = f"127.0.0.{node}"
            self.certify(node, hosts=[f"127.0.0.{node}"])
        self.write_config(self.config, self.addresses)

    def address(self, node, listener):
        return self.addresses[node]["host"], self.addresses[node][listener]

    def origin(self, node):
        return "https://{}:{}".format(*self.address(node, "http"))

    def connect(self, node):
        host, _ = self.address(node, "client")
        return Client(self.url(node).replace("127.0.0.1", host), timeout=20)


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SeparateHosts]:
    with SeparateHosts(tmp_path_factory.mktemp("failover"), 3) as cluster:
        cluster.leader()
        # The harness reads the statistics with the certificate of this user.
        users = [g.AddUser("tester"), g.AddToken("tester", "t", hash_token(TOKEN))]
        users += [g.AddGrant("tester", g.Grant(right, g.ALL_TUBES)) for right in g.Right]
        with AdminConnection(cluster.address(1, "client"), 10, tls=cluster.secured) as first:
            request = w.ChangeAccessRequest(1, users)
            wait_for(lambda: first.send_request(request).reply == r.AccessChanged())
        yield cluster


@pytest.fixture
def cluster(shared_cluster: SeparateHosts) -> SeparateHosts:
    """Start the nodes that an earlier test has killed."""
    for node in set(shared_cluster.nodes) - set(shared_cluster.running):
        shared_cluster.start(node)
    shared_cluster.wait_for_followers()
    return shared_cluster


@pytest.fixture
def page(cluster: SeparateHosts, open_page) -> Any:
    return open_page(cluster.origin(1), allow_errors=True, ignore_https_errors=True)


def sign_in(page: Any, address: str = "", is_read_only: bool = False) -> None:
    if address:
        page.goto(address)
    page.get_by_label("Token").fill(TOKEN)
    if is_read_only:
        page.get_by_label("Read-only").check()
    press(page, "Sign in")
    page.locator(".cluster", has_text="leader: node").wait_for()


def test_leader_fails_during_the_action_of_a_dialog(cluster, page):
    leader = cluster.leader()
    follower, other = (node for node in cluster.nodes if node != leader)
    sign_in(page, f"{cluster.origin(leader)}/#/tube/mail")
    press(page, "Put a job …")

    def kill_before_the_reply(route):
        route.fetch()
        cluster.kill(leader)
        route.abort()

    page.route("**/v1/tubes/mail/jobs", kill_before_the_reply, times=1)
    confirm(page, "Put job")
    wait_for_problem(page, "The action may have taken effect")
    confirm(page, f"Switch to node {follower}")
    page.get_by_text(f"Node {leader} did not reply. This is node {follower}. Each node").wait_for()
    sign_in(page)
    with cluster.connect(other) as queue:
        assert queue.stats("mail").ready == 1


def test_action_on_a_follower_outlasts_the_leader(cluster, page):
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes if node != leader)
    sign_in(page, f"{cluster.origin(follower)}/#/tube/orders")
    press(page, "Put a job …")
    cluster.signal(leader, signal.SIGSTOP)
    with page.expect_request("**/v1/tubes/orders/jobs"):
        confirm(page, "Put job")
    cluster.kill(leader)
    wait_for_message(page, " created.")
    with cluster.connect(follower) as queue:
        assert queue.stats("orders").ready == 1


def test_read_only_session_stays_read_only_on_another_node(cluster, page):
    sign_in(page, f"{cluster.origin(2)}/#/tube/mail")
    page.get_by_role("button", name="Put a job …").wait_for()
    sign_in(page, f"{cluster.origin(1)}/#/tube/mail", is_read_only=True)
    cluster.kill(1)
    wait_for_message(page, "This is node 2.")
    page.reload()
    page.get_by_text("read only", exact=True).wait_for()
    page.get_by_role("link", name="Nodes").click()
    page.get_by_role("link", name="node 3").click()
    assert page.get_by_label("Read-only").is_checked()


def test_signing_out_ends_the_sessions_on_all_nodes(cluster, page):
    page.get_by_label("Token").fill(f"“{TOKEN}”")
    press(page, "Sign in")
    page.get_by_text("The token has invalid characters").wait_for()
    sign_in(page, cluster.origin(2))
    sign_in(page, cluster.origin(3))
    press(page, "Sign out")
    page.get_by_role("heading", name="Sign in to test").wait_for()
    assert page.get_by_role("alert").count() == 0
    page.go_back()
    page.locator(".cluster", has_text="node 2").wait_for()
    page.get_by_role("heading", name="Sign in to test").wait_for()


def test_restart_is_not_reported_as_a_revocation(cluster, page):
    sign_in(page)
    page.route("**/healthz", lambda route: route.abort())  # the page finds no other node
    cluster.kill(1)
    cluster.start(1)
    page.get_by_text("A node ends its sessions when it restarts.").wait_for()
    assert page.locator(".banner").count() == 0


def test_pages_report_a_missing_majority_and_recover(cluster, page):
    sign_in(page, f"{cluster.origin(1)}/#/nodes")
    cluster.kill(2)
    cluster.kill(3)
    page.locator(".banner", has_text="No leader").wait_for()
    page.get_by_role("link", name="Download a backup").click()
    page.get_by_role("link", name="Users").click()
    wait_for_message(page, "Download a backup: The request was not committed in time")
    for subject in ("users", "audit log"):
        page.get_by_text(f"Cannot load the {subject}.").wait_for()
    assert "Loading …" not in page.inner_text("main")
    cluster.start(2)
    page.get_by_role("rowheader", name="tester").wait_for()
    page.get_by_text("Cannot load the users.").wait_for(state="detached")
