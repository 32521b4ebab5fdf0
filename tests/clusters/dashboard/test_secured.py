"""The dashboard over TLS with client certificates."""

from typing import Any

import pytest

from raftd.common.passwords import hash_password
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import ALL_TUBES, Grant, Right
from raftd.protocol.wire import client as w
from raftd.server.pki.authority import new_client, save
from raftd.testing.local_cluster import wait_for
from tests.clusters.dashboard.harness import confirm, press, wait_for_message, wait_for_tile
from tests.clusters.secure import SecureCluster

pytestmark = [pytest.mark.browser, pytest.mark.slow]

PASSWORD = "open sesame"


def make_browser_options(cluster: SecureCluster, certificate: str, port: int) -> dict[str, Any]:
    """Return the browser options for this client certificate."""
    files = {
        "certPath": cluster.files / f"{certificate}.pem",
        "keyPath": cluster.files / f"{certificate}.key",
    }
    return {
        "client_certificates": [{"origin": f"https://127.0.0.1:{port}", **files}],
        "ignore_https_errors": True,
    }


def test_users_sign_in_with_a_certificate_or_a_password(tmp_path, open_page):
    with SecureCluster(tmp_path, 1) as cluster:
        cluster.leader()
        _, port = cluster.address(1, "http")
        with AdminConnection(cluster.address(1, "client"), 10, tls=cluster.secured) as first:
            salt = b"s" * 16
            password = g.Password(salt, hash_password(PASSWORD, salt))
            grants = [g.AddGrant("tester", Grant(right, ALL_TUBES)) for right in Right]
            users = [g.AddUser("tester"), *grants, g.AddUser("ann"), g.SetPassword("ann", password)]
            users += [g.AddGrant("ann", Grant(right, "mail")) for right in (Right.READ, Right.PUT)]
            # the first operator needs credentials that the cluster can check
            users += [g.AddToken("tester", "t", b"t" * 32)]
            wait_for(
                lambda: (
                    first.send_request(w.ChangeAccessRequest(1, users)).reply == r.AccessChanged()
                ),
                description="the users",
            )
        page = open_page(
            f"https://127.0.0.1:{port}",
            "#/tube/mail",
            allow_errors=True,
            **make_browser_options(cluster, "client", port),
        )
        press(page, "Put a job …")
        page.get_by_label("Body", exact=True).fill("by certificate")
        confirm(page, "Put job")
        wait_for_tile(page, "Ready", "1")
        assert page.locator(".session").inner_text().count("tester") == 1
        # a certificate has no session that could end
        assert page.get_by_role("button", name="Sign out").count() == 0

        # no user has the name of this certificate
        save(cluster.files, "unknown", new_client(cluster.authority, "test", "unknown", 30))
        page = open_page(
            f"https://127.0.0.1:{port}",
            "#/tube/mail",
            allow_errors=True,
            **make_browser_options(cluster, "unknown", port),
        )
        page.get_by_label("Name").fill("ann")
        page.get_by_label("Password").fill(PASSWORD)
        press(page, "Sign in")
        press(page, "Put a job …")
        page.get_by_label("Body", exact=True).fill("by password")
        confirm(page, "Put job")
        wait_for_message(page, " created.")
        wait_for_tile(page, "Ready", "2")
        page.locator(".cluster").evaluate("text => text.prepend('shop-production-eu-west/')")
        assert page.locator("header.top").bounding_box()["height"] < 60  # a single line
        (cookie,) = page.context.cookies()
        assert cookie["name"].startswith("__Host-raftd-")
        assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Strict")
