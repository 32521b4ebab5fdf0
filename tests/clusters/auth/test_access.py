"""Authentication and permissions on a real cluster with TLS, also for connections that are already
open."""

import asyncio
import base64
import http.client
import json
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cache
from pathlib import Path

import greenstalk
import pytest
from click.testing import CliRunner, Result

from raftd.cli.main import main
from raftd.client import AsyncClient, Client
from raftd.client.errors import NotAuthorized, OverQuota
from raftd.common.errors import ConfigError, NodeUnreachable
from raftd.common.errors import LoginFailed as ConnectionNotAuthorized
from raftd.common.passwords import hash_password, hash_token, new_token
from raftd.protocol.connection.admin import AdminConnection, NoReply
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.connection.tls import TlsFiles
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import Grant, Right
from raftd.protocol.wire import client as w
from raftd.server.config import Config, NodeAddress
from raftd.server.listeners.membership.manual_join import join
from raftd.server.pki.authority import new_client, save
from raftd.testing.local_cluster import free_ports, wait_for
from tests.clusters.auth.harness import TWISTED
from tests.clusters.harness import LineClient, ProcessCluster
from tests.clusters.secure import CLUSTER, SecureCluster

pytestmark = [pytest.mark.extended, pytest.mark.slow]

PASSWORD = "correct horse battery staple"
SALT = b"s" * 16


class UserAdmin:
    """Create and change users as an operator."""

    def __init__(self, cluster: ProcessCluster, url: str, token: str) -> None:
        self.cluster, self.url, self.token = cluster, url, token

    def change(self, *changes: g.Change) -> None:
        address = ("127.0.0.1", self.cluster.addresses[1]["client"])
        with AdminConnection(
            address, 10, self.cluster.tls, CredentialFiles(token=self.token)
        ) as connection:
            assert (
                connection.send_request(w.ChangeAccessRequest(1, list(changes))).reply
                == r.AccessChanged()
            )

    def add(self, name: str, *granted: tuple[Right, str]) -> str:
        token = new_token()
        grants = [g.AddGrant(name, Grant(*grant)) for grant in granted]
        self.change(g.AddUser(name), g.AddToken(name, "first", hash_token(token)), *grants)
        return token


def raftd(*arguments: str | Path, **environment: str) -> Result:
    env: dict[str, str | None] = {"RAFTD_URL": None, "RAFTD_TOKEN": None, **environment}
    return CliRunner().invoke(main, [str(argument) for argument in arguments], env=env)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureCluster]:
    directory = tmp_path_factory.mktemp("access")
    secure_cluster = SecureCluster(directory, 3, local_user="local")
    for node in secure_cluster.nodes:
        secure_cluster.addresses[node]["line_socket"] = str(directory / f"line-{node}.sock")
    secure_cluster.write_config(secure_cluster.config, secure_cluster.addresses)
    with secure_cluster as running:
        running.leader()
        yield running


@pytest.fixture(scope="module")
def users(cluster: SecureCluster) -> UserAdmin:
    """Create the first user with the documented commands."""
    out = cluster.directory / "root.token"
    result = raftd("init", "root", "--config", cluster.find_config(1), "--out", out)
    assert result.exit_code == 0, result.stderr
    assert "Authentication is now required" in result.stderr
    assert out.stat().st_mode & 0o777 == 0o600
    token = out.read_text().strip()
    assert (
        "already exists"
        in raftd("init", "root", "--config", cluster.find_config(1), "--out", out).stderr
    )
    assert out.read_text().strip() == token
    assert (
        raftd("init", "again", "--config", cluster.find_config(1)).stderr
        == "raftd: the cluster already has users: to add another, run `raftd user add`\n"
    )
    return UserAdmin(cluster, cluster.url(), token)


def url_with_token(cluster: SecureCluster, token: str, name: str) -> str:
    path = cluster.directory / f"{name}.token"
    path.write_text(f"{token}\n")
    return f"{cluster.url(certificate='client')}&token={path}"


@cache
def make_context(files: TlsFiles) -> ssl.SSLContext:
    """Return the same context for all requests: creating it takes longer than a request."""
    return files.context()


def request_https(
    cluster: SecureCluster,
    node: int,
    method: str,
    path: str,
    authorization: str,
    body: object = None,
) -> tuple[int, object]:
    connection = http.client.HTTPSConnection(
        *cluster.address(node, "http"), context=make_context(cluster.secured), timeout=10
    )
    headers = {
        "Authorization": authorization,
        **({"Content-Type": "application/json"} if body is not None else {}),
    }
    connection.request(method, path, json.dumps(body) if body is not None else None, headers)
    response = connection.getresponse()
    data = response.read()
    connection.close()
    return response.status, json.loads(data)


def test_all_clients_require_a_token(cluster, users):
    token = users.add("everyone", (Right.PUT, "*"), (Right.WORK, "*"))
    client_url = url_with_token(cluster, token, "everyone")
    with Client(client_url, timeout=10) as queue:
        queue.put("tokens", "x")
        job = queue.reserve("tokens", timeout=5)
        assert job is not None
        job.delete()

    async def use() -> None:
        async with AsyncClient(client_url) as queue:
            await queue.put("tokens", "x")
            job = await queue.reserve("tokens", timeout=5)
            assert job is not None
            await job.delete()

    asyncio.run(use())
    result = subprocess.run(
        [sys.executable, "-c", TWISTED, client_url],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (result.stdout, result.returncode) == ("done\n", 0), result.stderr
    assert raftd("put", "tokens", "x", RAFTD_URL=client_url).exit_code == 0
    for node in cluster.nodes:
        assert (
            request_https(
                cluster, node, "POST", "/v1/tubes/tokens/jobs", f"Bearer {token}", {"body": "x"}
            )[0]
            == 201
        )
    with (
        Client(cluster.url(), timeout=10) as unauthenticated,
        pytest.raises(NotAuthorized, match="certificate belongs to 'tester'"),
    ):
        unauthenticated.put("tokens", "x")  # the user of its certificate does not exist


def test_curl_works_with_a_token(cluster, users):
    token = users.add("curl", (Right.READ, "*"))
    tls_options = [
        "--cacert",
        cluster.files / "ca.pem",
        "--cert",
        cluster.files / "client.pem",
        "--key",
        cluster.files / "client.key",
    ]
    client_url = f"https://127.0.0.1:{cluster.addresses[2]['http']}/v1/stats"
    command = [
        "curl",
        "--silent",
        "--max-time",
        "10",
        *tls_options,
        "--oauth2-bearer",
        token,
        client_url,
    ]
    response = subprocess.run(command, capture_output=True, text=True, check=True)
    assert '"total_jobs":' in response.stdout


def test_unix_socket_clients_have_the_permissions_of_the_local_user(cluster, users):
    users.change(
        g.AddUser("local"),
        g.AddGrant("local", Grant(Right.PUT, "green*")),
        g.AddGrant("local", Grant(Right.WORK, "green*")),
    )
    for node in cluster.nodes:
        client = greenstalk.Client(
            cluster.addresses[node]["line_socket"], use="green", watch="green"
        )
        id = client.put("x")
        job = client.reserve(timeout=5)
        assert job.id == id
        client.delete(job)
        with pytest.raises(greenstalk.UnknownResponseError, match="NOT_AUTHORIZED"):
            client.use("red")
        client.close()


def test_tunnelled_clients_have_the_permissions_of_their_certificate(cluster, users):
    save(cluster.files, "tunnel", new_client(cluster.authority, CLUSTER, "tunnel", 30))
    users.change(g.AddUser("tunnel"), g.AddGrant("tunnel", Grant(Right.PUT, "tun*")))
    port = cluster.addresses[3]["line"]
    with subprocess.Popen(
        [
            sys.executable,
            "-m",
            "tests.clusters.auth.tunnel",
            str(port),
            *(str(cluster.files / name) for name in ("ca.pem", "tunnel.pem", "tunnel.key")),
        ],
        stdout=subprocess.PIPE,
        stdin=subprocess.PIPE,
        text=True,
    ) as tunnel:
        assert tunnel.stdout is not None
        client = greenstalk.Client(("127.0.0.1", int(tunnel.stdout.readline())), use="tun")
        assert client.put("x") > 0
        with pytest.raises(greenstalk.UnknownResponseError, match="NOT_AUTHORIZED"):
            client.reserve(timeout=0)
        client.close()
        tunnel.communicate()  # closes its input, which ends it


def test_password_login_works_over_tls_and_rejects_wrong_passwords(cluster, users):
    users.add("ann", (Right.READ, "*"))
    users.change(g.SetPassword("ann", g.Password(SALT, hash_password(PASSWORD, SALT))))
    for password, status in ((PASSWORD, 200), ("wrong", 401), ("", 401)):
        header = base64.b64encode(f"ann:{password}".encode()).decode()
        assert request_https(cluster, 1, "GET", "/v1/stats", f"Basic {header}")[0] == status
    path = cluster.directory / "ann.password"
    path.write_text(PASSWORD)
    with Client(f"{cluster.url()}&user=ann&password={path}", timeout=10) as queue:
        assert queue.stats("nothing") is None
        with pytest.raises(NotAuthorized):
            queue.put("mail", "x")


def test_password_guessing_does_not_delay_other_logins(cluster, users):
    users.add("eve", (Right.READ, "*"))
    users.change(g.SetPassword("eve", g.Password(SALT, hash_password(PASSWORD, SALT))))

    def log_in(password: str, host: str) -> int:
        header = base64.b64encode(f"eve:{password}".encode()).decode()
        connection = http.client.HTTPSConnection(
            *cluster.address(1, "http"),
            context=make_context(cluster.secured),
            timeout=60,
            source_address=(host, 0),
        )
        with closing(connection):
            connection.request("GET", "/v1/stats", headers={"Authorization": f"Basic {header}"})
            return connection.getresponse().status

    # failed logins of other tests have limited 127.0.0.1
    assert log_in(PASSWORD, "127.0.2.1") == 200
    stop = threading.Event()
    statuses: list[int] = []

    def guess(number: int) -> None:
        while not stop.is_set():
            statuses.append(log_in("wrong", f"127.0.1.{number + 1}"))

    with ThreadPoolExecutor(16) as pool:
        guessing = [pool.submit(guess, number) for number in range(16)]
        try:
            wait_for(lambda: 401 in statuses, description="a rejected guess")
            assert [log_in(PASSWORD, "127.0.2.1") for _ in range(4)] == [200] * 4
        finally:
            stop.set()
    assert all(future.result() is None for future in guessing)
    assert set(statuses) <= {401, 429}


@pytest.mark.parametrize(
    "header",
    [
        "",
        "Bearer",
        "Bearer ",
        "Bearer x",
        "Basic",
        "Basic !",
        "Basic bm8=",
        "Digest x",
        "Bearer " + "x" * 5_000,
        "bearer\tx",
    ],
)
def test_invalid_authorization_header_is_rejected(cluster, users, header):
    status, problem = request_https(cluster, 1, "GET", "/v1/stats", header)
    assert (status, problem["type"]) == (401, "/v1/problems#not-authenticated")


def test_modified_and_revoked_tokens_are_rejected(cluster, users):
    token = users.add("cut", (Right.READ, "*"))
    assert request_https(cluster, 2, "GET", "/v1/stats", f"Bearer {token}")[0] == 200
    for other in (token[:-1], f"{token}A", f"{token}=", token.upper(), f"{token} {token}"):
        assert request_https(cluster, 2, "GET", "/v1/stats", f"Bearer {other}")[0] == 401
    users.change(g.RemoveToken("cut", "first"))
    wait_for(
        lambda: request_https(cluster, 2, "GET", "/v1/stats", f"Bearer {token}")[0] == 401,
        description="node 2 having applied the change",
    )


def test_permission_changes_apply_to_open_connections(cluster, users):
    token = users.add("open", (Right.PUT, "*"))
    with Client(url_with_token(cluster, token, "open"), timeout=10) as queue:
        queue.put("mail", "x")
        users.change(g.RemoveGrant("open", Grant(Right.PUT, "*")))
        with pytest.raises(NotAuthorized):
            queue.put("mail", "x")
        users.change(
            g.AddGrant("open", Grant(Right.PUT, "*")), g.SetQuota("open", g.Quota(jobs_per_s=1))
        )
        queue.put_many("mail", ["x"] * 100)
        with pytest.raises(OverQuota):
            queue.put("mail", "x")
        users.change(g.RemoveUser("open"))
        with pytest.raises(NotAuthorized):
            queue.put("mail", "x")


def test_connection_quota_of_a_user_is_enforced(cluster, users):
    token = users.add("few", (Right.PUT, "*"))
    users.change(g.SetQuota("few", g.Quota(connections=2)))
    first, second, third = (
        LineClient(cluster.addresses[1]["line"], tls=cluster.secured) for _ in range(3)
    )
    auth = f"auth few {token}".encode()
    assert [client.ask(auth) for client in (first, second, third)] == [
        b"AUTHORIZED",
        b"AUTHORIZED",
        b"NOT_AUTHORIZED",
    ]
    assert request_https(cluster, 1, "PUT", "/v1/tubes/x", f"Bearer {token}")[0] == 429
    # a second login on the same connection does not count
    assert first.ask(auth) == b"AUTHORIZED"
    first.close()
    wait_for(
        lambda: third.ask(auth) == b"AUTHORIZED",
        description="the connection slot of the closed connection",
    )
    second.close()
    third.close()


def test_join_requires_the_operate_permission(tmp_path, monkeypatch):
    with ProcessCluster(tmp_path, 1) as plain:
        plain.leader()
        address = ("127.0.0.1", plain.addresses[1]["client"])
        client_url = f"raftd://127.0.0.1:{address[1]}"
        root = raftd("init", "root", RAFTD_URL=client_url).stdout.strip()
        assert raftd("user", "add", "ann", RAFTD_URL=client_url, RAFTD_TOKEN=root).exit_code == 0
        token = raftd(
            "token", "create", "ann", RAFTD_URL=client_url, RAFTD_TOKEN=root
        ).stdout.strip()
        peer, client = free_ports(2)
        node = NodeAddress("127.0.0.1", peer, client=client)
        config = Config("test", str(tmp_path / "new"), {2: node})
        monkeypatch.setenv("RAFTD_TOKEN", token)
        with pytest.raises(ConfigError, match="not authorized"):
            join(address, config, 2, has_file=False)
        removed = raftd("member", "remove", "1", RAFTD_URL=client_url, RAFTD_TOKEN=token)
        assert (removed.exit_code, "not authorized" in removed.stderr) == (1, True)
        monkeypatch.setenv("RAFTD_TOKEN", root)
        assert 2 in join(address, config, 2, has_file=False).config.nodes


def test_access_commands_manage_users_grants_and_tokens(cluster, users):
    config = cluster.find_config(1)
    assert raftd("user", "add", "cli", "-c", config).exit_code == 0
    assert raftd("grant", "cli", "put", "mail*", "-c", config).exit_code == 0
    assert raftd("grant", "cli", "put", "mail.secret", "--deny", "-c", config).exit_code == 0
    token = raftd(
        "token", "create", "cli", "laptop", "--expires", "90d", "-c", config
    ).stdout.strip()
    client_url = url_with_token(cluster, token, "cli")
    user = json.loads(raftd("user", "whoami", "--json", "-c", config).stdout)
    assert user[0]["name"] == "node 1"
    (user,) = json.loads(raftd("user", "whoami", "--json", RAFTD_URL=client_url).stdout)
    assert user["name"] == "cli"
    assert user["grants"] == [
        {"right": "put", "tubes": "mail*", "is_denied": False},
        {"right": "put", "tubes": "mail.secret", "is_denied": True},
    ]
    assert [(row["name"], row["left_s"] > 89 * 86_400) for row in user["tokens"]] == [
        ("laptop", True)
    ]
    assert raftd("put", "mail", "x", RAFTD_URL=client_url).exit_code == 0
    # the user of the certificate in `client_url` does not exist
    assert raftd("put", "mail", "x", "--url", client_url).exit_code == 0
    pasted = f"{cluster.url()}&token={token}"
    for command in (["put", "mail", "x", "--url"], ["user", "list", "--url"]):
        result = raftd(*command, pasted)
        assert (result.exit_code != 0, token in result.output) == (True, False)
    assert "lacks the right put" in raftd("put", "mail.secret", "x", RAFTD_URL=client_url).stderr
    assert "not authorized" in raftd("user", "list", RAFTD_URL=client_url).stderr
    assert raftd("revoke", "cli", "put", "mail*", "-c", config).exit_code == 0
    assert raftd("revoke", "cli", "put", "mail*", "-c", config).stderr.startswith(
        "raftd: user cli does not have this grant"
    )
    assert raftd("token", "revoke", "cli", "laptop", "-c", config).exit_code == 0
    assert "authentication failed" in raftd("put", "mail", "x", RAFTD_URL=client_url).stderr
    assert raftd("user", "quota", "cli", "--jobs", "5", "-c", config).stdout == "5 jobs/s\n"
    assert (
        raftd("user", "quota", "cli", "--bytes", "70", "-c", config).stdout
        == "5 jobs/s, 70 bytes/s\n"
    )
    assert raftd("user", "quota", "cli", "-c", config).stdout == "5 jobs/s, 70 bytes/s\n"
    # all tubes must be specified as *
    assert raftd("grant", "cli", "work", "-c", config).exit_code == 2
    # an invalid token does not prevent authentication with the certificate of a node
    assert raftd("user", "list", "-c", config, RAFTD_TOKEN="raftd-stale").exit_code == 0
    assert raftd("user", "remove", "cli", "-c", config).exit_code == 0
    assert "use --force" in raftd("user", "remove", "root", "-c", config).stderr
    assert "use --force" in raftd("token", "revoke", "root", "first", "-c", config).stderr
    assert (
        "at least one user must have the right"
        in raftd("user", "remove", "root", "--force", "-c", config).stderr
    )
    assert (
        raftd("grant", "nobody", "read", "*", "-c", config).stderr
        == "raftd: user nobody does not exist\n"
    )
    assert "must be a tube name" in raftd("grant", "root", "read", "a b", "-c", config).stderr
    assert (
        "applies to the whole cluster"
        in raftd("grant", "root", "operate", "mail", "-c", config).stderr
    )
    records = [
        json.loads(line)
        for line in raftd("audit", "--json", "--by", "node 1", "-c", config).stdout.splitlines()
    ]
    assert [(record["what"], record["to"]) for record in records[:3]] == [
        ("remove-user", "cli"),
        ("set-quota", "cli 5 jobs/s 70 bytes/s 0 connections 0 tubes"),
        ("set-quota", "cli 5 jobs/s 0 bytes/s 0 connections 0 tubes"),
    ]


def test_logs_and_backups_do_not_contain_tokens(cluster, users):
    token = users.add("secret", (Right.READ, "*"))
    assert request_https(cluster, 1, "GET", "/v1/stats", f"Bearer {token}")[0] == 200
    assert request_https(cluster, 1, "GET", "/v1/stats", f"Bearer {token}x")[0] == 401
    for node in cluster.nodes:
        assert token not in cluster.log(node)
    backup = cluster.directory / "all.raftd"
    assert raftd("backup", backup, "-c", cluster.find_config(1)).exit_code == 0
    assert token.encode() not in backup.read_bytes()


def test_restarted_node_requires_authentication_before_it_applies_the_log(tmp_path):
    with ProcessCluster(tmp_path, 3) as plain:
        plain.leader()
        client_url = f"raftd://127.0.0.1:{plain.addresses[1]['client']}"
        wait_for(
            lambda: raftd("init", "root", RAFTD_URL=client_url).exit_code == 0, description="init"
        )
        wait_for(
            lambda: all(
                b"has_users\xc3" in (tmp_path / f"data/{node}/vote.a").read_bytes()
                for node in plain.nodes
            ),
            description="all nodes storing that users exist",
        )
        for node in plain.nodes:
            plain.kill(node)
        plain.start(1)
        address = ("127.0.0.1", plain.addresses[1]["client"])
        wait_for(
            lambda: not isinstance(get_refusal(address), NodeUnreachable), description="the node"
        )
        assert isinstance(get_refusal(address), ConnectionNotAuthorized)
        for method, path in (
            ("GET", "/v1/cluster"),
            ("DELETE", "/v1/cluster/members/3"),
            ("GET", "/metrics"),
            ("GET", "/status"),
        ):
            assert request_http(plain, method, path) == 401
        plain.start(2)
        plain.start(3)
        wait_for(lambda: request_http(plain, "GET", "/readyz") == 200, description="a leader")
        assert request_http(plain, "DELETE", "/v1/cluster/members/3") == 401


def request_http(plain: ProcessCluster, method: str, path: str) -> int:
    connection = http.client.HTTPConnection(*plain.address(1, "http"), timeout=5)
    connection.request(method, path)
    return connection.getresponse().status


def get_refusal(address: tuple[str, int]) -> Exception | None:
    try:
        AdminConnection(address, 5, credentials=CredentialFiles())
    except NoReply as refused:
        return refused
    return None


def test_first_user_can_be_created_from_the_same_machine(tmp_path):
    """`listeners/test_native.py` tests that other machines cannot create it."""
    with ProcessCluster(tmp_path, 1) as plain:
        plain.leader()
        wait_for(
            lambda: (
                raftd(
                    "init", "root", RAFTD_URL=f"raftd://127.0.0.1:{plain.addresses[1]['client']}"
                ).exit_code
                == 0
            ),
            description="init",
        )
        assert "not authorized" not in plain.log(1)
