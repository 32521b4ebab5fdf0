"""Users, their tokens and their rights in the dashboard."""

import pytest

from raftd.common.passwords import hash_token
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.wire import client as w
from raftd.testing.local_cluster import wait_for
from tests.clusters.dashboard.conftest import get_origin
from tests.clusters.dashboard.harness import confirm, press, wait_for_message, wait_for_problem
from tests.clusters.harness import ProcessCluster

pytestmark = [pytest.mark.browser, pytest.mark.slow]


def make_user(name, *grants):
    token = g.AddToken(name, "laptop", hash_token(f"raftd-{name}"))
    return [g.AddUser(name), token, *(g.AddGrant(name, grant) for grant in grants)]


def change_users(cluster, changes, **options):
    with AdminConnection(cluster.address(1, "client"), 10, **options) as connection:
        request = w.ChangeAccessRequest(1, changes)
        wait_for(lambda: connection.send_request(request).reply == r.AccessChanged())


def test_operator_pages_through_users_and_revokes_a_token(tmp_path, open_page):
    def sign_in(name, view):
        page = open_page(get_origin(cluster, 1), view, allow_errors=True)
        page.get_by_label("Token").fill(f"raftd-{name}")
        press(page, "Sign in")
        return page

    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        put, root = g.Grant(g.Right.PUT, "mail"), CredentialFiles(token="raftd-root")
        users = make_user("root", g.Grant(g.Right.OPERATE, g.ALL_TUBES)) + make_user("zoe", put)
        change_users(cluster, users)
        change_users(cluster, [g.AddUser(f"u{number}") for number in range(99)], credentials=root)

        zoe = sign_in("zoe", "#/tube/mail")
        put_button = zoe.get_by_role("button", name="Put a job …")
        put_button.wait_for()
        change_users(cluster, [g.RemoveGrant("zoe", put)], credentials=root)

        page = sign_in("root", "#/users")
        press(page, "Revoke laptop …")
        confirm(page, "Revoke token")
        wait_for_problem(page, "No operator could log in without this token.")
        confirm(page, "Cancel")
        page.get_by_label("Pages of the users").get_by_role("button", name="Next").click()
        page.locator("tr", has_text="zoe").get_by_role("button", name="Change …").click()
        page.get_by_text("raftd user remove zoe").wait_for()
        confirm(page, "Close")

        put_button.wait_for(state="detached")
        press(page, "Revoke laptop …")
        confirm(page, "Revoke token")
        wait_for_message(page, "Revoked the token laptop of zoe.")
        page.locator("tr", has_text="revoke-token").get_by_text("zoe laptop").wait_for()
        zoe.get_by_text("your credentials were revoked").wait_for()
