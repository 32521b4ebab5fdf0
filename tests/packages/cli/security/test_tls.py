"""`raftd tls`: the files that it creates, renews, revokes and keeps."""

import fcntl
import os
import re
import shlex
import shutil
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import quote

import pytest
from click.testing import CliRunner, Result
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from raftd.cli.main import main
from raftd.cli.security.client_files import read_authority
from raftd.protocol.connection.tls import parse_tls_files
from raftd.server.pki import authority as pki_authority
from raftd.server.pki.authority import (
    CertifiedKey,
    create_revocation_list,
    new_authority,
    new_node,
    read_key,
    save,
)
from raftd.server.pki.identity import find_uris
from raftd.server.pki.pem import read_certificates, read_crls
from tests.packages.server.pki.harness import append, new_hierarchy, reissue
from tests.support.paths import ROOT

# Removed functions of pyOpenSSL or cryptography would break TLS with a later version.
pytestmark = pytest.mark.filterwarnings("error::DeprecationWarning")
CONFIG = (
    "cluster: demo\ndata: d\nnodes:\n  1: {host: 127.0.0.1, peer: 7}\n"
    "  2: {host: queue.example, peer: 8}\n"
)
TLS = (
    "tls: {ca: tls/ca.pem, certificate: 'tls/node-{node}.pem', key: 'tls/node-{node}.key', crl: "
    "tls/crl.pem}\n"
)


@pytest.fixture
def directory(tmp_path, monkeypatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "c.yaml").write_text(CONFIG)
    return tmp_path


def run_tls(line: str) -> Result:
    return CliRunner().invoke(main, ["tls", *shlex.split(line)])


def test_init_creates_all_certificates_and_overwrites_no_files(directory):
    result = run_tls("init -c c.yaml")
    assert result.exit_code == 0, result.output
    names = (
        "  ca: tls/ca.pem\n  certificate: tls/node-{node}.pem\n  key: tls/node-{node}.key\n"
        "  crl: tls/crl.pem\n"
    )
    assert (
        result.stdout
        == "Created certificates for nodes 1, 2 in tls.\nAdd to the configuration file:\n\n"
        f"tls:\n{names}"
    )
    modes = {path.name: path.stat().st_mode & 0o777 for path in (directory / "tls").iterdir()}
    assert {name for name, mode in modes.items() if mode == 0o600} == {
        "ca.key",
        "node-1.key",
        "node-2.key",
        "operator.key",
    }
    node = x509.load_pem_x509_certificate((directory / "tls/node-2.pem").read_bytes())
    names_in_certificate = node.extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    ).value
    assert names_in_certificate.get_values_for_type(x509.UniformResourceIdentifier) == [
        "raftd://demo/node/2"
    ]
    assert names_in_certificate.get_values_for_type(x509.DNSName) == ["queue.example", "localhost"]
    before = {path: path.read_bytes() for path in (directory / "tls").iterdir()}
    repeated = run_tls("init -c c.yaml")
    assert (repeated.exit_code, "already exists" in repeated.output) == (1, True)
    (directory / "tls/ca.pem").unlink()
    (directory / "tls/ca.key").unlink()
    assert run_tls("init -c c.yaml").exit_code == 1  # certificates of nodes exist
    assert all(path.read_bytes() == data for path, data in before.items() if path.exists())


@pytest.mark.extended
@pytest.mark.parametrize("cluster", ["my jobs", "a/b", "a:b", "Büro", "jobs.", "a..b", "x" * 64])
def test_uris_are_valid_for_go(directory, monkeypatch, cluster):
    """Go requires that the host of a URI in a certificate is a domain name or empty."""
    config = CONFIG.replace("demo", f'"{cluster}"') + TLS
    (directory / "c.yaml").write_text(config)
    older = f"raftd://{quote(cluster, safe='')}"
    with monkeypatch.context() as patched:
        patched.setattr(
            "raftd.server.pki.authority.node_uri", lambda cluster, node: f"{older}/node/{node}"
        )
        patched.setattr(
            "raftd.server.pki.authority.user_uri", lambda cluster, user: f"{older}/user/{user}"
        )
        assert run_tls("init -c c.yaml").exit_code == 0
    assert run_tls("check -c c.yaml").exit_code == 0, "certificates with the older URI stay valid"
    assert "operator.pem" in run_tls("renew -c c.yaml").output
    assert run_tls("check -c c.yaml").exit_code == 0
    for name, end in (("node-2", "node/2"), ("operator", "user/operator")):
        (certificate,) = read_certificates(directory / f"tls/{name}.pem")
        assert find_uris(certificate) == [f"raftd:///{quote(cluster, safe='')}/{end}"]


@pytest.mark.extended
@pytest.mark.skipif(shutil.which("promtool") is None, reason="Prometheus is not installed")
@pytest.mark.parametrize("cluster", ["my jobs", "a/b", "a:b", "Büro", "jobs."])
def test_prometheus_loads_certificates(directory, cluster):
    (directory / "c.yaml").write_text(CONFIG.replace("demo", f'"{cluster}"'))
    run_tls("init -c c.yaml")
    (directory / "web.yaml").write_text(
        "tls_server_config: {cert_file: tls/node-1.pem, key_file: tls/node-1.key}"
    )
    command = ["promtool", "check", "web-config", "web.yaml"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_renew_keeps_keys_and_check_reports_expiry(directory):
    run_tls("init -c c.yaml --days 3")
    (directory / "c.yaml").write_text(CONFIG + TLS)
    expiring = run_tls("check -c c.yaml")
    assert (expiring.exit_code, expiring.output.count("(expires in 2 days): renew")) == (1, 2)
    key = (directory / "tls/node-1.key").read_bytes()
    assert run_tls("renew -c c.yaml").exit_code == 0
    assert (directory / "tls/node-1.key").read_bytes() == key
    assert run_tls("check -c c.yaml").exit_code == 0
    assert (
        run_tls("renew -c c.yaml --node 9").output
        == "raftd: --node 9: node not found in the configuration. Nothing was changed\n"
    )
    (directory / "tls/node-1.key").write_bytes((directory / "tls/node-2.key").read_bytes())
    assert "node 1: " in run_tls("check -c c.yaml").output


def read_host_names(path):
    extensions = read_certificates(path)[0].extensions
    names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return set(names.get_values_for_type(x509.DNSName)) - {"localhost"}


def test_certificates_omit_the_final_dot_of_a_name(directory):
    (directory / "c.yaml").write_text(CONFIG.replace("queue.example", "queue.example."))
    for command in ("init", "renew"):
        assert run_tls(f"{command} -c c.yaml").exit_code == 0
        assert read_host_names(directory / "tls/node-2.pem") == {"queue.example"}


@pytest.mark.parametrize("name", ["", "..", "a/b", "a\nb", "ca", "crl", "node-1", "-x"])
def test_client_names_that_conflict_with_files_are_rejected(directory, name):
    run_tls("init -c c.yaml")
    before = {path: path.read_bytes() for path in (directory / "tls").iterdir()}
    result = CliRunner().invoke(main, ["tls", "client", "-c", "c.yaml", "--", name])
    assert result.exit_code == 1
    assert {path: path.read_bytes() for path in (directory / "tls").iterdir()} == before


def test_client_certificate_can_be_created_renewed_and_revoked(directory):
    run_tls("init -c c.yaml")
    result = run_tls("client me -c c.yaml")
    assert parse_tls_files(result.output.strip()) == ("tls/ca.pem", "tls/me.pem", "tls/me.key")
    key = (directory / "tls/me.key").read_bytes()
    assert "to renew the certificate, use --renew" in run_tls("client me -c c.yaml").output
    assert run_tls("client me -c c.yaml --renew").exit_code == 0
    assert (directory / "tls/me.key").read_bytes() == key
    assert run_tls("revoke tls/me.pem -c c.yaml").exit_code == 0
    assert run_tls("revoke tls/operator.pem -c c.yaml").exit_code == 0
    revocation_list = x509.load_pem_x509_crl((directory / "tls/crl.pem").read_bytes())
    serials = {
        x509.load_pem_x509_certificate((directory / f"tls/{name}.pem").read_bytes()).serial_number
        for name in ("me", "operator")
    }
    assert {entry.serial_number for entry in revocation_list} == serials
    run_tls("init -c c.yaml --directory other")
    other_authority = run_tls("revoke other/operator.pem -c c.yaml")
    assert (
        other_authority.output
        == "raftd: other/operator.pem was not signed by the CA in tls. Nothing was changed\n"
    )
    (directory / "tls/crl.pem").write_text("no")
    assert "must contain PEM revocation lists" in run_tls("revoke tls/me.pem -c c.yaml").output


def test_advice_for_a_client_certificate_without_its_key_can_be_followed(directory):
    run_tls("init -c c.yaml")
    (directory / "tls/operator.key").unlink()
    result = run_tls("client operator -c c.yaml --renew")
    assert result.exit_code == 1
    assert "move operator.pem to another directory if it exists, and omit --renew" in result.output
    (directory / "tls/operator.pem").rename(directory / "old.pem")
    assert run_tls("client operator -c c.yaml").exit_code == 0
    assert run_tls("revoke old.pem -c c.yaml").exit_code == 0


def read_key_file(path: Path) -> bytes:
    return path.with_suffix(".key").read_bytes()


def test_renewing_a_revoked_certificate_creates_a_new_key(directory):
    run_tls("init -c c.yaml")
    run_tls("client me -c c.yaml")
    before = {name: read_key_file(directory / f"tls/{name}") for name in ("node-1", "node-2", "me")}
    assert run_tls("revoke tls/node-1.pem tls/me.pem -c c.yaml").exit_code == 0
    renewed = run_tls("renew -c c.yaml").output.splitlines()
    assert [line.endswith("; generated a new node-1.key: copy both files") for line in renewed] == [
        True,
        False,
        False,  # the operator
    ]
    assert "me.key because the old key was revoked" in run_tls("client me --renew -c c.yaml").output
    after = {name: read_key_file(directory / f"tls/{name}") for name in before}
    assert [name for name in before if after[name] != before[name]] == ["node-1", "me"]
    run_tls("renew -c c.yaml")
    assert read_key_file(directory / "tls/node-1") == after["node-1"]


def test_revoking_any_certificate_of_a_key_revokes_the_key(directory):
    """This includes an older copy, a certificate for another name, and a certificate whose file is
    lost."""
    run_tls("init -c c.yaml")
    tls = directory / "tls"
    (directory / "older.pem").write_bytes((tls / "node-1.pem").read_bytes())
    run_tls("renew -c c.yaml")
    (tls / "other.key").write_bytes(read_key_file(tls / "node-1"))
    run_tls("client other --renew -c c.yaml")
    stolen = read_key_file(tls / "node-1")
    assert run_tls("revoke older.pem -c c.yaml").exit_code == 0
    (tls / "node-1.pem").unlink()
    run_tls("renew -c c.yaml")
    run_tls("client other --renew -c c.yaml")
    assert stolen not in (read_key_file(tls / "node-1"), read_key_file(tls / "other"))


def test_revocation_list_without_keys_revokes_the_keys_of_existing_certificates(directory):
    """Other tools and earlier versions of raftd write such lists."""
    run_tls("init -c c.yaml")
    authority = CertifiedKey(
        read_certificates(directory / "tls/ca.pem")[0], read_key(directory / "tls/ca.key")
    )
    node = read_certificates(directory / "tls/node-1.pem")[0]
    now = datetime.now(UTC)
    entry = x509.RevokedCertificateBuilder().serial_number(node.serial_number).revocation_date(now)
    builder = x509.CertificateRevocationListBuilder().issuer_name(node.issuer).last_update(now)
    builder = builder.next_update(now + timedelta(days=9)).add_revoked_certificate(entry.build())
    signed = builder.sign(authority.key, hashes.SHA256())
    (directory / "tls/crl.pem").write_bytes(signed.public_bytes(Encoding.PEM))
    before = read_key_file(directory / "tls/node-1")
    run_tls("revoke tls/operator.pem -c c.yaml")
    assert len(x509.load_pem_x509_crl((directory / "tls/crl.pem").read_bytes())) == 2
    run_tls("renew -c c.yaml")
    assert read_key_file(directory / "tls/node-1") != before


def test_check_reports_revoked_certificates(directory):
    run_tls("init -c c.yaml")
    (directory / "c.yaml").write_text(CONFIG + TLS)
    run_tls("revoke tls/operator.pem -c c.yaml")
    result = run_tls("check -c c.yaml")
    assert result.output.splitlines()[2:] == [f"{directory}/tls/operator.pem is revoked"]
    assert result.exit_code == 0
    run_tls("revoke tls/node-2.pem -c c.yaml")
    result = run_tls("check -c c.yaml")
    assert f"node 2: {directory}/tls/node-2.pem is revoked: renew it\n" in result.output
    assert result.exit_code == 1
    run_tls("renew --node 2 -c c.yaml")
    assert run_tls("check -c c.yaml").exit_code == 0


def test_clients_are_checked_and_renewed(directory):
    run_tls("init -c c.yaml")
    (directory / "c.yaml").write_text(CONFIG + TLS)
    for name in ("worker", "thief"):
        run_tls(f"client {name} -c c.yaml --days 5")
    run_tls("revoke tls/thief.pem -c c.yaml")
    result = run_tls("check -c c.yaml")
    revoked, expiring = result.output.splitlines()[2:]
    assert revoked == f"{directory}/tls/thief.pem is revoked"
    assert expiring.startswith(f"{directory}/tls/worker.pem expires at ")
    assert result.exit_code == 1
    assert "worker" not in run_tls("renew -c c.yaml --node 1").output
    key, thief = read_key_file(directory / "tls/worker"), (directory / "tls/thief.pem").read_bytes()
    renewed = [line.partition(" ")[0] for line in run_tls("renew -c c.yaml").output.splitlines()]
    assert renewed == [f"tls/{name}.pem" for name in ("node-1", "node-2", "operator", "worker")]
    assert read_key_file(directory / "tls/worker") == key
    assert (directory / "tls/thief.pem").read_bytes() == thief
    assert run_tls("check -c c.yaml").exit_code == 0


def test_revoke_keeps_lists_of_other_authorities_and_rejects_the_authority(directory):
    run_tls("init -c c.yaml")
    run_tls("init -c c.yaml -d new")
    lists = (directory / "tls/crl.pem").read_bytes() + (directory / "new/crl.pem").read_bytes()
    (directory / "new/crl.pem").write_bytes(lists)
    assert run_tls("revoke new/operator.pem -c c.yaml -d new").exit_code == 0
    revocation_lists = read_crls(str(directory / "new/crl.pem"))
    assert sorted(len(revocation_list) for revocation_list in revocation_lists) == [0, 1]
    result = run_tls("revoke tls/ca.pem -c c.yaml")
    assert "cannot revoke the CA certificate" in result.output


def test_certificates_expire_no_later_than_their_authority(directory):
    run_tls("init -c c.yaml")
    authority = new_authority("demo", 5)
    save(directory / "tls", "ca", authority)
    run_tls("renew -c c.yaml")
    (node,) = read_certificates(directory / "tls/node-1.pem")
    assert node.not_valid_after_utc == authority.certificate.not_valid_after_utc
    save(directory / "tls", "ca", new_authority("demo", 0))
    assert "the CA certificate expired at " in run_tls("renew -c c.yaml").output
    assert read_certificates(directory / "tls/node-1.pem") == [node]


def test_check_does_not_advise_a_renewal_that_the_authority_would_cut_short(directory):
    run_tls("init -c c.yaml")
    (directory / "c.yaml").write_text(CONFIG + TLS)
    save(directory / "tls", "ca", new_authority("demo", 5))
    run_tls("renew -c c.yaml")
    assert run_tls("check -c c.yaml").output.count("4 days): replace the authority") == 2


def test_check_names_the_file_that_expires_first(directory):
    run_tls("init -c c.yaml")
    (directory / "c.yaml").write_text(CONFIG + TLS)
    authority = CertifiedKey(
        read_certificates(directory / "tls/ca.pem")[0], read_key(directory / "tls/ca.key")
    )
    save(directory / "tls", "node-1", new_node(authority, "demo", 1, ["127.0.0.1"], 0))
    now = datetime.now(UTC)
    builder = x509.CertificateRevocationListBuilder().issuer_name(authority.certificate.subject)
    builder = builder.last_update(now).next_update(now + timedelta(days=5, hours=1))
    signed = builder.sign(authority.key, hashes.SHA256())
    (directory / "tls/crl.pem").write_bytes(signed.public_bytes(Encoding.PEM))
    expired, expiring = run_tls("check -c c.yaml").output.splitlines()
    assert expired.startswith(f"node 1: {directory}/tls/node-1.pem expired at ")
    assert expiring.endswith(f" (expires in 5 days): renew {directory}/tls/crl.pem")


def test_revoke_reports_a_missing_revocation_list(directory):
    run_tls("init -c c.yaml")
    (directory / "tls/crl.pem").unlink()
    result = run_tls("revoke tls/operator.pem -c c.yaml")
    assert "crl.pem not found: creating a new list" in result.output
    assert "new list" not in run_tls("revoke tls/node-1.pem -c c.yaml").output


def test_renew_rejects_an_unknown_client_name(directory):
    run_tls("init -c c.yaml")
    result = run_tls("client operater --renew -c c.yaml")
    assert (result.exit_code, "operater.key does not exist" in result.output) == (1, True)


def test_errors_for_missing_and_invalid_files(directory):
    assert "CA key tls/ca.key does not exist" in run_tls("renew -c c.yaml").output
    run_tls("init -c c.yaml")
    run_tls("init -c c.yaml -d other")
    (directory / "tls/ca.pem").write_bytes((directory / "other/ca.pem").read_bytes())
    assert "does not match any certificate in" in run_tls("client me -c c.yaml").output
    assert (
        run_tls("check -c c.yaml").output
        == "raftd: c.yaml has no `tls` section: run `raftd tls init` and add the "
        "settings that it prints\n"
    )
    (directory / "odd.yaml").write_text(CONFIG.replace("queue.example", "a..b"))
    assert "invalid host name" in run_tls("init -c odd.yaml -d odd").output
    assert not (directory / "odd").exists()


def test_files_are_created_next_to_the_configuration_file(directory, monkeypatch):
    (directory / "elsewhere").mkdir()
    monkeypatch.chdir(directory / "elsewhere")
    assert run_tls("init -c ../c.yaml").exit_code == 0
    assert (directory / "tls/ca.pem").exists()
    (directory / "c.yaml").write_text(CONFIG + TLS)
    assert run_tls("check -c ../c.yaml").exit_code == 0
    assert run_tls("client me -c ../c.yaml").exit_code == 0
    assert (
        "specify its directory with --directory"
        in run_tls("client me2 -c ../c.yaml -d nowhere").output
    )


def test_printed_urls_have_the_addresses_of_the_configuration(directory):
    (directory / "c.yaml").write_text(CONFIG.replace("peer:", "client: 9, peer:"))
    start = "raftds://127.0.0.1:9,queue.example:9?ca="
    assert f"{start}{directory}/tls/ca.pem&" in run_tls("init -c c.yaml").stderr
    assert run_tls("client shop -c c.yaml").stdout.startswith(f"{start}tls/ca.pem&")


@pytest.fixture
def intermediate(directory):
    """Create working files in which an intermediate authority has issued the certificates."""
    (directory / "c.yaml").write_text(CONFIG + TLS)
    (tls := directory / "tls").mkdir()
    root, intermediate = new_hierarchy()
    save(tls, "ca", root)
    (tls / "crl.pem").write_bytes(create_revocation_list(intermediate, [], None))
    for node in (1, 2):
        save(tls, f"node-{node}", new_node(intermediate, "demo", node, [], 99))
        append(tls / f"node-{node}.pem", intermediate.pem)
    assert run_tls("check -c c.yaml").exit_code == 0
    return intermediate


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("another authority", "not signed by an authority in `ca`"),
        ("no intermediate", "lacks an intermediate certificate"),
        ("server only", "extended key usage"),
        ("no list", "no revocation list found"),
        ("no list of a second authority", "needs a revocation list from each authority"),
        ("revoked intermediate", "node-2.pem is revoked"),
    ],
)
def test_check_finds_files_that_nodes_refuse(directory, intermediate, fault, message):
    tls, other = directory / "tls", new_authority("demo", 99)
    node, root = new_node(intermediate, "demo", 2, [], 99), read_authority(tls)
    match fault:
        case "another authority":
            save(tls, "node-2", new_node(other, "demo", 2, [], 99))
        case "no intermediate":
            save(tls, "node-2", node)
        case "server only":
            usage = x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.SERVER_AUTH])
            save(tls, "node-2", reissue(node, intermediate, usage))
            append(tls / "node-2.pem", intermediate.pem)
        case "no list":
            (tls / "crl.pem").write_bytes(create_revocation_list(root, [], None))
        case "no list of a second authority":
            append(tls / "ca.pem", other.pem)
        case "revoked intermediate":
            append(tls / "crl.pem", create_revocation_list(root, [intermediate.certificate], None))
    result = run_tls("check -c c.yaml")
    assert result.exit_code == 1
    assert message in result.output.splitlines()[1]


def test_check_finds_nodes_that_trust_different_authorities(directory):
    for node in (1, 2):
        run_tls(f"init -c c.yaml -d tls{node}")
    settings = "{ca: 'D/ca.pem', certificate: 'D/node-{node}.pem', key: 'D/node-{node}.key'}"
    (directory / "c.yaml").write_text(f"{CONFIG}tls: {settings.replace('D', 'tls{node}')}")
    result = run_tls("check -c c.yaml")
    assert (result.exit_code, "nodes 1 and 2 cannot connect" in result.output) == (1, True)


def test_renew_renews_an_expiring_list_with_its_entries(directory, monkeypatch):
    run_tls("init -c c.yaml")
    (directory / "c.yaml").write_text(CONFIG + TLS)
    with monkeypatch.context() as patched:
        patched.setattr("raftd.server.pki.authority._CRL_VALIDITY", timedelta(days=5))
        run_tls("revoke tls/operator.pem -c c.yaml")
    assert f"renew {directory}/tls/crl.pem" in run_tls("check -c c.yaml").output
    renewed = run_tls("renew -c c.yaml")
    result = run_tls("check -c c.yaml")
    assert (result.exit_code, "operator.pem is revoked" in result.output) == (0, True)
    assert "tls/crl.pem was renewed" in renewed.output


def test_revoked_key_is_not_reused_after_its_authority_was_replaced(directory):
    run_tls("init -c c.yaml")
    run_tls("revoke tls/operator.pem -c c.yaml")
    stolen = read_key_file(directory / "tls/operator")
    run_tls("init -c c.yaml -d new")
    for name in ("ca.pem", "ca.key", "crl.pem"):
        shutil.copy(directory / "new" / name, directory / "tls")
    assert "operator" not in run_tls("renew -c c.yaml").output
    assert run_tls("client operator --renew -c c.yaml").exit_code == 0
    assert read_key_file(directory / "tls/operator") != stolen


def test_revoke_merges_several_lists_of_the_authority(directory):
    run_tls("init -c c.yaml")
    crl = directory / "tls/crl.pem"
    older = crl.read_bytes()
    run_tls("revoke tls/operator.pem -c c.yaml")
    crl.write_bytes(older + crl.read_bytes())
    run_tls("revoke tls/node-1.pem -c c.yaml")
    assert [len(entries) for entries in read_crls(crl)] == [2]


@pytest.mark.extended
@pytest.mark.parametrize("is_key_stolen", [False, True])
def test_replacing_the_authority_keeps_its_revocations(directory, is_key_stolen):
    def follow(step):
        for line in re.search(r"(?s)```sh\n(.*?)\s*```", step)[1].splitlines():
            if "raftd tls" in line:
                assert run_tls(line.partition("raftd tls")[2]).exit_code == 0
            else:
                subprocess.run(line, shell=True, check=True)

    page = (ROOT / "docs/reference/access.md").read_text()
    section = page.split("\n## Replace the authority\n")[1].split("\n## ")[0]
    _, trust, issue, distrust = re.split(r"(?m)^\d\. ", section)
    run_tls("init -c c.yaml")
    (directory / "cluster.yaml").write_text(CONFIG + TLS)
    follow(trust)
    follow(issue)
    assert run_tls("check -c cluster.yaml").exit_code == 0
    if is_key_stolen:
        shutil.copy("tls/operator.pem", "tls/stolen.pem")
        run_tls("revoke tls/operator.pem -c c.yaml")
        run_tls("client operator --renew -c c.yaml")
    follow(distrust)
    result = run_tls("check -c cluster.yaml")
    assert (result.exit_code, "stolen.pem is revoked" in result.output) == (0, is_key_stolen)
    assert len(read_crls("tls/crl.pem")) == 1


def test_renew_leaves_the_file_of_an_unchanged_key_alone(directory):
    run_tls("init -c c.yaml")
    key = directory / "tls/node-1.key"
    key.chmod(0o640)
    assert run_tls("renew -c c.yaml").exit_code == 0
    assert key.stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize("step", ["read_crls", "write"])
def test_revoke_excludes_other_updates_of_the_list(directory, monkeypatch, step):
    def check_lock(*arguments):
        with pytest.raises(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return original(*arguments)

    run_tls("init -c c.yaml")
    original, descriptor = getattr(pki_authority, step), os.open("tls", os.O_RDONLY)
    monkeypatch.setattr(pki_authority, step, check_lock)
    try:
        assert run_tls("revoke tls/operator.pem -c c.yaml").exit_code == 0
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        os.close(descriptor)


def test_revoke_takes_all_certificates_of_a_file_except_their_authorities(directory):
    run_tls("init -c c.yaml")
    for name in ("ca", "node-1", "ca"):
        append(directory / "tls/operator.pem", (directory / f"tls/{name}.pem").read_bytes())
    assert run_tls("revoke tls/operator.pem -c c.yaml").exit_code == 0
    operator, _, node, _ = read_certificates("tls/operator.pem")
    revoked = {entry.serial_number for entry in read_crls("tls/crl.pem")[0]}
    assert revoked == {operator.serial_number, node.serial_number}


def test_authority_with_another_kind_of_key_identifier_issues_valid_files(directory):
    (directory / "c.yaml").write_text(CONFIG + TLS)
    run_tls("init -c c.yaml")
    own = read_authority(directory / "tls")
    save(directory / "tls", "ca", reissue(own, own, x509.SubjectKeyIdentifier(b"12345678")))
    run_tls("renew -c c.yaml")
    run_tls("revoke tls/operator.pem -c c.yaml")
    result = run_tls("check -c c.yaml")
    assert result.exit_code == 0, result.output


def test_urls_and_certificates_name_the_load_balancer(directory):
    (directory / "c.yaml").write_text(f"{CONFIG}load_balancer: queue.internal:443\n")
    assert "RAFTD_URL='raftds://queue.internal:443?ca=" in run_tls("init -c c.yaml").stderr
    assert run_tls("client shop -c c.yaml").stdout.startswith("raftds://queue.internal:443?ca=")
    assert "queue.internal" in read_host_names(directory / "tls/node-1.pem")
    (directory / "c.yaml").write_text(f"{CONFIG}load_balancer: https://queue.internal\n")
    assert "c.yaml: load_balancer: " in run_tls("client mail -c c.yaml").stderr
