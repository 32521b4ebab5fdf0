"""Remedies for certificates that have expired, and for key files with the wrong permissions."""

import os
import re
import shutil
import signal
import subprocess
from contextlib import ExitStack
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from raftd.cli.docs import read_section
from raftd.cli.security.client_files import read_authority
from raftd.server.pki.pem import read_certificates
from raftd.testing.local_cluster import wait_for
from tests.clusters.auth.instructions import INSTRUCTION, fill_in, find_task
from tests.documents.remedies.certified_cluster import (
    ADMITTED,
    CLIENTS,
    REFUSED,
    CertifiedCluster,
    find_files,
    try_login,
    wait_for_login,
)
from tests.documents.remedies.operated_cluster import TIMEOUT_S, quote
from tests.documents.remedies.service_cluster import USER, run_service, share_with_service
from tests.protocols.languages.harness import Deployment, fetch_status, require
from tests.support import forks

pytestmark = [pytest.mark.load, pytest.mark.long]


def expire(path, authority):
    """Replace a certificate with one that differs only in having expired."""
    (old,) = read_certificates(path)
    fields = old.issuer, old.subject, old.public_key(), old.serial_number, old.not_valid_before_utc
    builder = x509.CertificateBuilder(*fields, datetime.now(UTC), list(old.extensions))
    path.write_bytes(builder.sign(authority.key, hashes.SHA256()).public_bytes(Encoding.PEM))


def restart_with_expired_files(cluster, *patterns):
    """A running node would not load such files."""
    cluster.stop(*cluster.nodes)
    authority = read_authority(cluster.tls)
    for pattern in patterns:
        for path in cluster.directory.rglob(pattern):
            expire(path, authority)
    cluster.start(*cluster.nodes)
    for node in cluster.nodes:
        cluster.wait_for_log(node, " expires at ")


def test_cluster_returns_without_a_restart_after_certificates_or_the_authority_expire(tmp_path):
    leaves = [f"{name}.pem" for name in ("node-*", "operator", *CLIENTS)]
    with CertifiedCluster(tmp_path) as cluster:
        shop = cluster.find_client("shop")
        restart_with_expired_files(cluster, *leaves)
        assert "renew it (see `raftd docs security renew`)" in cluster.log(1)
        assert try_login(cluster, shop) == {REFUSED}
        cluster.follow(find_task("renew all certificates"))
        cluster.check_jobs()
        assert try_login(cluster, shop) == {ADMITTED}

        restart_with_expired_files(cluster, *leaves, "ca.pem")
        assert try_login(cluster, shop) == {REFUSED}
        check, renew = (cluster.attempt(f"raftd tls {name}") for name in ("check", "renew"))
        for message in (cluster.log(1), check.stdout, renew.stderr):
            place = re.search(r"replace the authority \(see `raftd docs (.*?)`", message)[1]
            assert read_section(*place.split()).startswith("## Replace the authority")
        cluster.replace_authority(needs_new_keys=False)
        assert try_login(cluster, shop) == {ADMITTED}
        cluster.run("raftd tls check")


@pytest.fixture(scope="module")
def service():
    with run_service() as cluster:
        yield cluster


def test_service_refuses_a_stolen_key_once_it_can_read_the_new_one(service, tmp_path):
    shutil.copytree(service.directory / "tls", tmp_path / "tls")
    shutil.copy(service.directory / "cluster.yaml", tmp_path)
    stolen = find_files(shutil.copytree(tmp_path / "tls", tmp_path / "stolen"), "node-1")
    for found in INSTRUCTION.finditer(find_task("replace a stolen node key")):
        if found["command"]:
            assert forks.run(*fill_in(found["command"], 1).split(), cwd=tmp_path).returncode == 0

    quote("deployment maintain", "copy the files to each server by repeating the `tar`")
    files = quote("deployment", "tls/ca.pem tls/crl.pem tls/node-1.*")
    extract = quote("deployment", "tar xC /etc/raftd --no-same-owner")
    script = f"tar c {files} | {extract.replace('/etc/raftd', str(service.directory))}"
    subprocess.run(script, shell=True, cwd=tmp_path, check=True)
    service.wait_for_log(1, "still using the old ones")
    assert try_login(service, stolen) == {ADMITTED}

    share_with_service(service.directory / "tls")
    service.wait_for_log(1, quote("security renew", "loaded new certificates"))
    wait_for_login(service, stolen, REFUSED)
    service.check_jobs()


@pytest.mark.parametrize(
    "owner",
    [(0, USER.pw_gid), (0, 0), (USER.pw_uid, USER.pw_gid)],
    ids=["root:raftd", "root:root", "raftd:raftd"],
)
def test_service_starts_after_the_printed_command_has_protected_its_key(service, owner):
    key = service.directory / "tls/node-1.key"
    service.stop(1)
    os.chown(key, *owner)
    key.chmod(0o644)
    command = re.search("can read or write this key: run (.*)", service.fail_to_start(1))[1]
    subprocess.run(command, shell=True, cwd=service.directory, check=True)
    service.start(1)
    service.check_jobs()
    assert key.stat().st_mode & 0o007 == 0


def test_proxy_works_again_with_a_renewed_certificate(tmp_path):
    def fetch():
        return fetch_status(site.http_port, "/v1/tubes") or 0

    require("haproxy")
    with ExitStack() as stack:
        site = Deployment(tmp_path, stack)
        for directory in ("tls", "shop"):
            expire(tmp_path / directory / "shop.pem", site.cluster.authority)
        path = site.configure_proxy(site.line_port, site.http_port)
        proxy = stack.enter_context(site.start(f"exec haproxy -W -db -f {path}"))
        wait_for(lambda: fetch() >= 500, TIMEOUT_S, "an error of the proxy")

        renew = INSTRUCTION.search(find_task("renew a client certificate"))["command"]
        renew = fill_in(renew, "shop").replace("cluster.yaml", str(site.cluster.config))
        assert forks.run(*renew.split(), cwd=tmp_path).returncode == 0
        advice = "copy `tls/shop.pem` and `tls/shop.key` to `/etc/haproxy/shop`, and run"
        for name in re.findall(r"`(tls/\S+)`", quote("cluster-behavior one-address", advice)):
            shutil.copy(tmp_path / name, tmp_path / "shop")
        proxy.process.send_signal(signal.SIGUSR2)  # as `systemctl reload haproxy` does
        wait_for(lambda: fetch() == 200, TIMEOUT_S, "a reply of a node")
