"""The chart's setup script, with Secrets in a dictionary. tests/kubernetes runs it in pods."""

from __future__ import annotations

import json
from base64 import b64decode
from copy import deepcopy
from importlib.util import module_from_spec, spec_from_file_location
from tempfile import mkdtemp

import pytest
from click.testing import CliRunner
from cryptography import x509

from raftd.cli.main import main
from tests.deployment.chart import CHART

AUTHORITY, REVOCATIONS, USER = (f"raftd-{name}" for name in ("authority", "revocations", "user-a"))
CONFIG = "{cluster: a, data: data, nodes: {1: {host: 127.0.0.1, client: 1, peer: 2}}}"


@pytest.fixture
def set_up(tmp_path, monkeypatch):
    """Return a function that runs the script on some Secrets, and returns them."""
    monkeypatch.setattr("sys.dont_write_bytecode", True)  # other tests compare the chart's files
    spec = spec_from_file_location("setup", CHART / "files/setup.py")
    spec.loader.exec_module(script := module_from_spec(spec))
    release = script.Release("raftd", {}, "host", 1, 30, False, False)
    (tmp_path / "release.json").write_text(json.dumps(release._asdict()))
    (tmp_path / "users.json").write_text('{"a": {}}')
    (tmp_path / "raftd.yaml").write_text(CONFIG)
    monkeypatch.setattr("os.umask", lambda mask: 0)
    script.SETUP = tmp_path
    script.wait_for_nodes = script.apply_values = lambda release: None

    def raftd(*arguments, is_quiet):
        result = CliRunner().invoke(main, list(map(str, arguments)))
        assert result.exit_code == 0, result.output

    def run(secrets):
        def request(secret, method, body=None, kind=""):
            if body is not None:
                data = secrets.get(secret.name, {}).get("data", {}) | body["data"]
                secrets[secret.name] = {"metadata": {"resourceVersion": "1"}, "data": data}
            return deepcopy(secrets.get(secret.name, {}))

        script.Secret._request, script.raftd = request, raftd
        script.TLS = tmp_path / mkdtemp(dir=tmp_path)
        script.main(is_setup=True)
        return secrets

    return run


def count_revoked(secret):
    return len(x509.load_pem_x509_crl(b64decode(secret["data"]["crl.pem"])))


@pytest.mark.parametrize("lost", [AUTHORITY, REVOCATIONS])
def test_revocation_outlasts_the_loss_of_a_secret(set_up, lost):
    secrets = set_up({})
    copy = {AUTHORITY: deepcopy(secrets[AUTHORITY])}
    secrets[USER]["metadata"]["annotations"] = {"raftd/revoke": "true"}
    del set_up(secrets)[lost]
    secrets = set_up(copy | secrets)
    assert count_revoked(secrets[REVOCATIONS]) == count_revoked(secrets[AUTHORITY]) == 1


def test_other_authority_is_used_only_without_the_former_certificates(set_up):
    other = {AUTHORITY: set_up({})[AUTHORITY]}
    with pytest.raises(SystemExit, match=f"has changed.*: {REVOCATIONS} raftd-node-1 {USER}$"):
        set_up(set_up({}) | other)
    assert set_up(deepcopy(other))[USER]["data"]["ca.crt"] == other[AUTHORITY]["data"]["tls.crt"]
