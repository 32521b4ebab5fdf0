"""Creating and reading certificate files."""

from __future__ import annotations

import pytest

from raftd.config import Tls
from raftd.errors import RaftdError
from raftd.pki import authority, pem
from raftd.pki.certificate_loader import Certificates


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
