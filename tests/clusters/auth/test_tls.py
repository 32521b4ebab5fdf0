"""TLS on real nodes: valid and invalid certificates, their replacement, and changes of the mode
under load."""

import asyncio
import http.client
import os
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress

import pytest

from raftd.client import AsyncClient, Client
from raftd.client.errors import RaftdError, Unreachable
from raftd.common.errors import LocalError
from raftd.protocol.connection.tls import TlsFiles
from raftd.server.pki.authority import (
    create_revocation_list,
    new_authority,
    new_client,
    save,
    write,
)
from raftd.testing.local_cluster import wait_for
from tests.clusters.auth.harness import TWISTED
from tests.clusters.secure import CLUSTER, SecureCluster
from tests.support import forks

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timed]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureCluster]:
    with SecureCluster(tmp_path_factory.mktemp("secure"), 3) as running:
        running.leader()
        yield running


def wait_for_log(cluster: SecureCluster, node: int, text: str) -> None:
    """Wait until the log of the node has the text."""
    wait_for(lambda: text in cluster.log(node), description=repr(text))


def make_context(cluster: SecureCluster) -> ssl.SSLContext:
    return cluster.secured.context()


# -- accepted clients -------------------------------------------------------------------------


def test_line_python_and_http_clients_work_on_each_node(cluster):
    for node in cluster.nodes:
        line = cluster.client(node)
        id = line.put(b"line" * 10_000)
        assert line.reserve_and_delete(id)
        with Client(cluster.url(node)) as queue:
            queue.put("blocking", b"x" * 60_000)
            jobs = [queue.reserve("blocking", timeout=5)]
            assert [len(job.body) for job in jobs] == [60_000]
            jobs[0].delete()
        connection = http.client.HTTPSConnection(
            *cluster.address(node, "http"), context=make_context(cluster), timeout=5
        )
        connection.request("GET", "/metrics")
        assert (
            b"\nraftd_certificate_expiry_seconds 2." in connection.getresponse().read()
        )  # 30 days are 2.592e+06 s
        connection.request(
            "POST", "/v1/tubes/http/jobs", b'{"body": "x"}', {"Content-Type": "application/json"}
        )
        assert connection.getresponse().status == 201


def test_asyncio_and_twisted_clients_work(cluster):
    async def use() -> int:
        async with AsyncClient(cluster.url()) as queue:
            id = await queue.put("async", "x" * 60_000)
            job = await queue.reserve("async", timeout=5)
            assert job is not None
            await job.delete()
            return job.id - id

    assert asyncio.run(use()) == 0
    result = subprocess.run(
        [sys.executable, "-c", TWISTED, cluster.url()],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (result.stdout, result.returncode) == ("done\n", 0), result.stderr


def test_commands_work(cluster):
    config = cluster.find_config(1)
    status = forks.run("raftd", "status", "-c", config)
    assert [line.split()[1] for line in status.stdout.splitlines()[1:4]] == ["1", "2", "3"]
    environment = {**os.environ, "RAFTD_URL": cluster.url()}
    put = forks.run("raftd", "put", "cli", "x", env=environment)
    assert put.stdout.strip().isdigit()
    address = f"127.0.0.1:{cluster.addresses[1]['line']}"
    result = forks.run("raftd", "console", address, input="put 0 0 60 3\nabc\n", env=environment)
    assert result.stdout.startswith("INSERTED ")


def test_curl_works(cluster):
    tls_options = [
        "--cacert",
        cluster.files / "ca.pem",
        "--cert",
        cluster.files / "client.pem",
        "--key",
        cluster.files / "client.key",
    ]
    url = f"https://127.0.0.1:{cluster.addresses[2]['http']}/readyz"
    result = subprocess.run(
        ["curl", "--silent", "--max-time", "5", "--retry", "4", *tls_options, url],
        capture_output=True,
        text=True,
        check=True,
    )
    assert '"ready": true' in result.stdout or '"ready":true' in result.stdout


# -- refused clients --------------------------------------------------------------------------


def assert_refused(url: str) -> str:
    """Assert that no node accepts a client with this URL. Return the error."""
    with Client(url, timeout=1.0) as queue, pytest.raises(Unreachable) as caught:
        queue.put("never", "x")
    return str(caught.value)


def test_client_without_a_certificate_is_refused(cluster):
    assert "certificate required" in assert_refused(cluster.url(1, certificate=None))
    wait_for_log(cluster, 1, "to the client listener: the peer sent no certificate")


def test_plain_text_connections_are_logged_at_each_listener(cluster):
    """Each connection has its own source address, because log messages are limited for each
    address."""
    assert_refused(cluster.plain_url(1))
    for name, host in (("line", 2), ("client", 3), ("http", 4), ("peer", 5)):
        source = f"127.0.0.{host}"
        with socket.create_connection(cluster.address(1, name), 10, (source, 0)) as connection:
            connection.sendall(b"GET /readyz HTTP/1.1\r\n\r\n")
            with suppress(ConnectionResetError):
                assert connection.recv(100).startswith(b"HTTP/1.1 400" if name == "http" else b"")
        wait_for_log(
            cluster,
            1,
            f"refused a connection from {source} to the {name} listener: "
            "the peer is using plain text",
        )


@pytest.mark.parametrize(
    ("node", "name", "days", "reason"),
    [
        (2, "expired", -1, "the peer is not trusted: the certificate has expired"),
        (3, "foreign", 30, "the certificate is not signed by an authority in `ca`"),
    ],
)
def test_expired_and_foreign_certificates_are_refused(cluster, node, name, days, reason):
    authority = cluster.authority if name == "expired" else new_authority(CLUSTER, 30)
    signed = new_client(authority, CLUSTER, name, max(days, 0))
    save(cluster.files, name, signed)
    if days < 0:
        wait_for(
            lambda: signed.certificate.not_valid_after_utc.timestamp() + 1 < time.time(),
            description="the expiry of the certificate",
        )
    assert_refused(cluster.url(node, certificate=name))
    wait_for_log(cluster, node, reason)


def test_node_reports_the_certificate_of_an_unreachable_peer(tmp_path):
    cluster = SecureCluster(tmp_path, 2)
    other = new_authority(CLUSTER, 30)
    cluster.certify(1, authority=other)
    write(cluster.files / "ca-1.pem", other.pem + cluster.authority.pem)
    write(cluster.files / "ca-2.pem", cluster.authority.pem)
    cluster.tls_options["ca"] = "tls/ca-{node}.pem"

    def read_readiness() -> bytes:
        connection = http.client.HTTPSConnection(
            *cluster.address(2, "http"), context=make_context(cluster), timeout=20
        )
        with closing(connection):
            connection.request("GET", "/readyz")
            return connection.getresponse().read()

    with cluster:
        cluster.client(2).close()
        wait_for(
            lambda: b"not trusted: the certificate" in read_readiness(), description="the reason"
        )


def test_client_certificate_is_refused_at_the_peer_listener(cluster):
    """The connection has its own source address, because log messages are limited for each
    address."""
    context = make_context(cluster)
    context.check_hostname = False
    with (
        socket.create_connection(cluster.address(1, "peer"), 5, ("127.0.0.6", 0)) as plain,
        context.wrap_socket(plain) as peer,
    ):
        peer.sendall(NODE_2_HELLO)
        while peer.recv(4096):
            pass
    wait_for_log(
        cluster,
        1,
        "the certificate does not belong to node 2 of this cluster",
    )


def _make_hello() -> bytes:
    from raftd.protocol.schema.levels import FEATURE_LEVEL
    from raftd.protocol.wire.peer import Hello, encode_hello

    return encode_hello(Hello(CLUSTER, (1, 2, 3), b"", 2, 99, b"d" * 16, FEATURE_LEVEL))


NODE_2_HELLO = _make_hello()


def test_1000_unfinished_handshakes_do_not_block_clients(tmp_path):
    """The test has its own cluster, because it uses up the log messages for its address."""
    half = b"\x16\x03\x01\x02\x00\x01"
    with SecureCluster(tmp_path, 3) as cluster:
        cluster.leader()
        with ExitStack() as connections:
            for number in range(1_000):
                address = cluster.address(3, ("line", "client", "http", "peer")[number % 4])
                connection = connections.enter_context(socket.create_connection(address, timeout=5))
                if number % 10:
                    connection.sendall(half)
            with Client(cluster.url(3), timeout=10) as queue:
                assert queue.put("meanwhile", "x") > 0
        assert cluster.leader()


# -- files ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (
            lambda files: (files / "ca.pem").unlink(),
            "tls: {files}/ca.pem: No such file or directory",
        ),
        (
            lambda files: (files / "node-1.pem").write_text("no"),
            "tls: {files}/node-1.pem: must contain PEM certificates",
        ),
        (
            lambda files: (files / "node-1.key").write_text("no"),
            "tls: {files}/node-1.key: must contain a PEM private key",
        ),
        (
            lambda files: (files / "node-1.key").chmod(0o644),
            "other users can read or write this key: run chmod 600 {files}/node-1.key",
        ),
        (
            lambda files: os.replace(files / "client.key", files / "node-1.key"),
            "private key does not match the certificate {files}/node-1.pem",
        ),
        (
            lambda files: os.replace(files / "client.pem", files / "node-1.pem"),
            "not issued for this node: expected URI:raftd://test/node/1",
        ),
    ],
    ids=[
        "no authority",
        "no certificate",
        "no key",
        "readable key",
        "key of another certificate",
        "certificate of a client",
    ],
)
def test_invalid_tls_files_prevent_the_start(tmp_path, damage, reason):
    cluster = SecureCluster(tmp_path, 1)
    damage(cluster.files)
    cluster.start(1)
    try:
        assert cluster.running[1].process.wait(20) == 1
        assert reason.format(files=cluster.files) in cluster.log(1)
    finally:
        cluster.close()


def test_changed_certificates_are_reloaded_unless_they_are_invalid(tmp_path):
    with SecureCluster(tmp_path, 1) as cluster:
        cluster.leader()
        before = cluster.client(1)
        old = get_serial_number(cluster, 1)
        new = cluster.certify(1).serial_number
        os.kill(cluster.running[1].process.pid, signal.SIGHUP)
        wait_for(lambda: get_serial_number(cluster, 1) == new, description="the new certificate")
        assert old != new
        assert before.put(b"on the old connection") > 0
        (cluster.files / "node-1.pem").write_text("no")
        wait_for_log(
            cluster,
            1,
            "cannot load the changed certificates, still using the old ones",
        )  # without a signal
        assert get_serial_number(cluster, 1) == new


def get_serial_number(cluster: SecureCluster, node: int) -> int:
    """Return the serial number of the certificate that the node uses."""
    with (
        socket.create_connection(cluster.address(node, "client"), timeout=5) as plain,
        make_context(cluster).wrap_socket(plain, server_hostname="127.0.0.1") as connection,
    ):
        return int(connection.getpeercert()["serialNumber"], 16)


def test_revoked_certificate_is_refused(tmp_path):
    cluster = SecureCluster(tmp_path, 1)
    revoked = new_client(cluster.authority, CLUSTER, "lost", 30)
    save(cluster.files, "lost", revoked)
    write(cluster.files / "crl.pem", create_revocation_list(cluster.authority, [], None))
    cluster.tls_options["crl"] = "tls/crl.pem"
    with cluster:
        cluster.leader()
        with Client(cluster.url(1, certificate="lost")) as queue:
            assert queue.put("t", "x") == 1
        write(
            cluster.files / "crl.pem",
            create_revocation_list(cluster.authority, [revoked.certificate], None),
        )
        os.kill(cluster.running[1].process.pid, signal.SIGHUP)
        wait_for_log(cluster, 1, "loaded new certificates")
        assert_refused(cluster.url(1, certificate="lost"))
        wait_for_log(cluster, 1, "the peer is not trusted: the certificate has been revoked")
        with Client(cluster.url(1)) as queue:
            assert queue.put("t", "x") == 2


def test_client_certificates_can_be_optional(tmp_path):
    cluster = SecureCluster(tmp_path, 1)
    cluster.tls_options["verify_clients"] = False
    with cluster, Client(cluster.url(1, certificate=None)) as queue:
        assert queue.put("t", "x") == 1


def test_node_with_the_certificate_of_another_cluster_does_not_start(tmp_path):
    cluster = SecureCluster(tmp_path, 2)
    with cluster:
        cluster.leader()
        cluster.kill(2)
        certificate = cluster.certify(2, cluster="other")
        assert certificate
        cluster.start(2)
        assert cluster.running[2].process.wait(20) == 1
        assert "not issued for this node" in cluster.log(2)


def test_reachable_node_requires_tls_or_the_insecure_option(tmp_path):
    config = tmp_path / "c.yaml"
    text = "cluster: t\ndata: d\nnodes: {1: {host: 0.0.0.0, peer: 7, line: 8}}\n"
    config.write_text(text)
    started = forks.run("twistd", "-n", "--pidfile=", "raftd", "-c", config, cwd=tmp_path)
    assert started.returncode == 1
    assert started.stderr == (
        "raftd: nodes.1.host: 0.0.0.0 is reachable from other machines, and without TLS every "
        "client has full access: set `tls` (`raftd tls init` creates certificates), or "
        "`insecure: true`, or pass --insecure\n"
    )


# -- changes under load -----------------------------------------------------------------------


class PutLoad:
    """A thread that puts one job after the other, and measures the longest time that a put took."""

    def __init__(self, cluster: SecureCluster, url: str) -> None:
        self.acknowledged: list[int] = []
        self.longest_s = 0.0
        self.failed: list[str] = []
        self._client = Client(url, timeout=20)
        self._is_stopping = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        with self._client as queue:
            while not self._is_stopping:
                started_s = time.monotonic()
                try:
                    self.acknowledged.append(queue.put("load", b"x" * 200))
                except RaftdError as error:
                    self.failed.append(str(error))
                self.longest_s = max(self.longest_s, time.monotonic() - started_s)

    def stop(self) -> None:
        self._is_stopping = True
        self._thread.join()


def restart_all(cluster: SecureCluster, mode: str | None) -> None:
    """Restart the nodes one at a time, each after the previous one has caught up."""
    for node in cluster.nodes:
        cluster.running[node].stop()
        cluster.modes[node] = mode
        cluster.start(node)
        wait_for(lambda node=node: has_caught_up(cluster, node), description=f"node {node}")


def has_caught_up(cluster: SecureCluster, node: int) -> bool:
    """Return whether the node knows a leader and has nearly all entries of the others."""
    try:
        stats = cluster.stats(node)
    except LocalError:
        return False
    return (
        stats is not None
        and stats["leader"] != "0"
        and int(stats["applied-index"]) >= max(get_recent_indexes(cluster))
    )


def get_recent_indexes(cluster: SecureCluster) -> list[int]:
    """Return the applied index of each node, less 200 entries."""
    all_stats = [cluster.stats(node) for node in cluster.running]
    return [int(stats["applied-index"]) - 200 for stats in all_stats if stats is not None]


@pytest.mark.load
def test_cluster_switches_to_tls_and_back_under_load(tmp_path):
    with SecureCluster(tmp_path, 3, None) as cluster:
        cluster.leader()
        plain = PutLoad(cluster, cluster.plain_url())
        restart_all(cluster, "accept")
        secure = PutLoad(cluster, cluster.url())
        plain.stop()
        cluster.tls = cluster.secured
        restart_all(cluster, "required")
        restart_all(cluster, "accept")
        plain_again = PutLoad(cluster, cluster.plain_url())
        secure.stop()
        cluster.tls = None
        restart_all(cluster, None)
        plain_again.stop()
        loads = (plain, secure, plain_again)
        longest_s = max(load.longest_s for load in loads)
        count = sum(len(load.acknowledged) for load in loads)
        print(f"longest put during the changes: {longest_s:.2f} s; {count} puts")
        assert [load.failed for load in loads] == [[], [], []]
        assert int(cluster.client(1).stats()["current-jobs-ready"]) >= count


@pytest.mark.load
def test_certificate_authority_is_replaced_under_load(tmp_path):
    """Nodes trust both authorities until all certificates have changed."""
    with SecureCluster(tmp_path, 3) as cluster:
        cluster.leader()
        load = PutLoad(cluster, cluster.url())
        old, cluster.authority = cluster.authority, new_authority(CLUSTER, 30)
        save(cluster.files, "new-client", new_client(cluster.authority, CLUSTER, "tester", 30))
        write(cluster.files / "ca.pem", old.pem + cluster.authority.pem)
        reload_certificates(cluster, 1)
        for node in cluster.nodes:
            cluster.certify(node)
        reload_certificates(cluster, 2)
        write(cluster.files / "new-ca.pem", cluster.authority.pem)
        new_load = PutLoad(cluster, cluster.url(certificate="new-client", ca="new-ca"))
        load.stop()
        write(cluster.files / "ca.pem", cluster.authority.pem)
        reload_certificates(cluster, 3)
        for node in cluster.nodes:  # new connections between nodes, all with the new authority
            cluster.kill(node)
            cluster.tls = TlsFiles(
                str(cluster.files / "ca.pem"),
                str(cluster.files / "new-client.pem"),
                str(cluster.files / "new-client.key"),
            )
            cluster.start(node)
            wait_for(lambda node=node: has_caught_up(cluster, node), description=f"node {node}")
        new_load.stop()
        assert (load.failed, new_load.failed) == ([], [])
        assert load.acknowledged
        assert new_load.acknowledged
        assert "not signed by an authority" in get_refusal_log(cluster)


def reload_certificates(cluster: SecureCluster, times: int) -> None:
    for node in cluster.nodes:
        os.kill(cluster.running[node].process.pid, signal.SIGHUP)
    for node in cluster.nodes:
        wait_for(
            lambda node=node: cluster.log(node).count("loaded new certificates") >= times,
            description=f"node {node} reloading",
        )


def get_refusal_log(cluster: SecureCluster) -> str:
    """Return the log of node 1 after it refused a certificate of the old authority."""
    assert_refused(cluster.url(1, certificate="client"))
    wait_for(lambda: "is not trusted" in cluster.log(1), description="a reason")
    return cluster.log(1)
