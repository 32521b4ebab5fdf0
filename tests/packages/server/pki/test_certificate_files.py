"""Creating and reading certificate files."""

from datetime import UTC, datetime, timedelta

import pytest
from twisted.logger import capturedLogs

from raftd.cli.security.client_files import read_authority
from raftd.common.errors import RaftdError
from raftd.server.config import Tls
from raftd.server.pki import authority, pem
from raftd.server.pki.certificate_loader import Certificates
from raftd.testing.local_cluster import wait_for
from tests.packages.server.pki.harness import reissue


def create_files(directory, cluster):
    ca = authority.new_authority(cluster, 1)
    authority.save(directory, "ca", ca)
    authority.save(directory, "node", authority.new_node(ca, cluster, 1, [], 1))
    authority.write(directory / "crl.pem", authority.create_revocation_list(ca, [], None))
    return Tls("ca.pem", "node.pem", "node.key", "crl.pem").resolve_paths(str(directory))


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be"])
@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("ca.pem", pem.read_certificates),
        ("node.pem", pem.read_certificates),
        ("node.key", authority.read_key),
        ("crl.pem", lambda path: authority.read_revocation_lists(path.parent)),
    ],
)
def test_error_for_utf16_file_names_the_encoding(tmp_path, name, read, encoding):
    files, path = create_files(tmp_path, "test"), tmp_path / name
    path.write_text(path.read_text(), encoding)
    with pytest.raises(RaftdError, match=f"{name}: .*UTF-16"):
        Certificates(files, "test", 1)
    with pytest.raises(RaftdError, match=f"{name}: .*UTF-16"):
        read(path)


def test_long_non_ascii_cluster_name_is_supported(tmp_path):
    cluster = "列" * 50
    assert not Certificates(create_files(tmp_path, cluster), cluster, 1).is_revoked


@pytest.fixture
def ca(tmp_path):
    create_files(tmp_path, "test")
    return read_authority(tmp_path)


def load(directory):
    files = Tls("ca.pem", "node.pem", "node.key", "crl.pem").resolve_paths(str(directory))
    return Certificates(files, "test", 1)


@pytest.mark.parametrize("fault", ["expired", "another authority"])
def test_reload_keeps_a_working_certificate(tmp_path, ca, fault):
    certificates = load(tmp_path)
    before = certificates.client_context()
    issuer, days = (ca, 0) if fault == "expired" else (authority.new_authority("test", 1), 1)
    authority.save(tmp_path, "node", authority.new_node(issuer, "test", 1, [], days))
    with capturedLogs() as events:
        certificates.check()
        certificates.check()
    assert certificates.client_context() is before
    assert sum("still using the old ones" in event["log_format"] for event in events) == 1


@pytest.mark.extended
def test_rejected_certificate_is_loaded_when_it_becomes_valid(tmp_path, ca):
    certificates = load(tmp_path)
    before = certificates.client_context()
    start = datetime.now(UTC) + timedelta(seconds=2)
    node = reissue(authority.new_node(ca, "test", 1, [], 1), ca, start=start)
    authority.save(tmp_path, "node", node)
    certificates.check()
    assert certificates.client_context() is before
    wait_for(
        lambda: certificates.check() or certificates.client_context() is not before, interval_s=0.3
    )


def test_node_with_an_expired_certificate_still_loads_revocations(tmp_path, ca):
    authority.save(tmp_path, "node", authority.new_node(ca, "test", 1, [], 0))
    certificates = load(tmp_path)
    before = certificates.client_context()
    lost = authority.new_client(ca, "test", "lost", 1).certificate
    authority.write(tmp_path / "crl.pem", authority.create_revocation_list(ca, [lost], None))
    certificates.check()
    assert certificates.client_context() is not before
