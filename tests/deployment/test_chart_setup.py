"""The certificates and Secrets of the chart's jobs. `kubernetes/` runs the jobs in pods."""

import os
import subprocess
import sys
from copy import deepcopy

import pytest
from cryptography import x509

from raftd.server.pki.revocations import Revocations, identify
from tests.deployment.harness import LocalRelease
from tests.releases.versions import RELEASES, find_package
from tests.support.paths import ROOT


@pytest.fixture
def release(tmp_path, monkeypatch):
    release = LocalRelease(tmp_path, monkeypatch, has_node=False)
    release.run_job()
    return release


def is_revoked(release, certificate, source="revocations"):
    revocations = Revocations([x509.load_pem_x509_crl(release.read(source, "crl.pem"))])
    return identify(x509.load_pem_x509_certificate(certificate)) in revocations


@pytest.mark.parametrize("lost", ["authority", "revocations"])
def test_revocation_outlasts_the_loss_of_a_secret(release, lost):
    copy = {"authority": deepcopy(release.secrets["authority"])}
    stolen = release.read("user-shop", "tls.crt")
    release.secrets["user-shop"]["metadata"]["annotations"] = {"raftd/revoke": "true"}
    release.run_job()
    del release.secrets[lost]
    release.secrets = copy | release.secrets
    release.run_job()
    assert is_revoked(release, stolen)
    assert is_revoked(release, stolen, "authority")
    assert not is_revoked(release, release.read("user-shop", "tls.crt"))


@pytest.mark.parametrize("is_setup", [True, False])
@pytest.mark.parametrize("deleted", ["user-shop", "node-1"])
def test_key_of_a_deleted_secret_is_revoked(release, deleted, is_setup):
    before = {name: release.read(name, "tls.crt") for name in ("user-shop", "node-1")}
    release.run_job()  # renews the certificates
    del release.secrets[deleted]
    release.run_job(is_setup=is_setup)
    for name, certificate in before.items():
        assert is_revoked(release, certificate) is (name == deleted)
        assert not is_revoked(release, release.read(name, "tls.crt"))
    assert release.read("user-shop", "RAFTD_URL")


def test_key_that_cert_manager_has_replaced_is_revoked(release):
    former = release.read("user-shop", "tls.crt")
    release.secrets["user-shop"] = deepcopy(release.secrets["user-operator"])  # another key
    release.run_job(has_cert_manager=True)
    assert is_revoked(release, former)
    assert not is_revoked(release, release.read("user-shop", "tls.crt"))


def test_renewal_gives_no_secret_to_a_user_who_does_not_exist_yet(release):
    release.run_job(is_setup=False, users={"new": {}})
    assert "user-new" not in release.secrets


def test_renewal_never_creates_an_authority(release):
    release.secrets.clear()
    with pytest.raises(SystemExit, match="raftd-authority is missing"):
        release.run_job(is_setup=False)
    assert not release.secrets


def test_other_authority_is_used_only_without_the_former_certificates(release):
    first = release.secrets
    release.secrets = {}
    release.run_job()
    other = {"authority": release.secrets["authority"]}
    release.secrets = first | other
    names = "raftd-revocations raftd-node-1 raftd-user-operator raftd-user-shop"
    with pytest.raises(SystemExit, match=f"has changed.*: {names}$"):
        release.run_job()
    release.secrets = {"applied": first["applied"]} | other
    release.run_job()
    assert release.secrets["user-shop"]["data"]["ca.crt"] == other["authority"]["data"]["tls.crt"]


def test_labels_and_annotations_follow_the_values(release):
    for secret in release.secrets.values():
        secret["metadata"]["labels"] = {"foreign": "a"}
    release.run_job(metadata={"labels": {"team": "a"}, "annotations": {"copy-to": "shop"}})
    assert release.secrets["authority"]["metadata"]["annotations"] == {"copy-to": "shop"}
    release.run_job(metadata={"labels": {"team": "b"}})
    for secret in release.secrets.values():
        assert secret["metadata"]["labels"] == {"foreign": "a", "team": "b"}
        assert not secret["metadata"]["annotations"]


@pytest.mark.extended
def test_scripts_can_be_imported_with_the_image_of_the_last_release():
    path = os.pathsep.join(map(str, (find_package(RELEASES[-1]), ROOT / "conf/helm/files")))
    check = "import raftd, setup; print(raftd.__version__)"
    version = subprocess.check_output(
        [sys.executable, "-BP", "-c", check], env=os.environ | {"PYTHONPATH": path}, text=True
    )
    assert version.strip() == RELEASES[-1].version
