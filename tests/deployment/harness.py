"""The scripts of the chart, with a local node and with Secrets in a dictionary."""

import json
import sys
from base64 import b64decode
from copy import deepcopy
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from subprocess import CompletedProcess
from tempfile import mkdtemp
from types import SimpleNamespace

from click.testing import CliRunner

from raftd.cli.main import main
from raftd.common.errors import RaftdError
from raftd.protocol.connection.tls import TlsFiles
from raftd.testing.local_cluster import LocalCluster
from tools.generate_chart_files import CHART

_TLS = {"ca": "ca.pem", "certificate": "node-1.pem", "key": "node-1.key", "crl": "crl.pem"}
_NODE_FILES = {
    "ca.pem": ("authority", "tls.crt"),
    "crl.pem": ("revocations", "crl.pem"),
    "node-1.pem": ("node-1", "tls.crt"),
    "node-1.key": ("node-1", "tls.key"),
}


def _import_script(name, monkeypatch):
    spec = spec_from_file_location(name, CHART / f"files/{name}.py")
    monkeypatch.setitem(sys.modules, name, script := module_from_spec(spec))
    spec.loader.exec_module(script)
    return script


def _merge_patch(old, new):
    if not isinstance(new, dict):
        return new
    merged = (old or {}) | {key: _merge_patch((old or {}).get(key), new[key]) for key in new}
    return {key: value for key, value in merged.items() if value is not None}


class LocalRelease:
    """The release `raftd`. Its node starts when a Job waits for it, if `has_node` is set."""

    def __init__(self, directory, monkeypatch, has_node):
        monkeypatch.setattr("sys.dont_write_bytecode", True)  # other tests compare the files
        monkeypatch.setattr("os.umask", lambda mask: 0)
        self.directory = directory
        self.secrets = {}
        self.installation = "first"
        self.nodes = LocalCluster(directory, 1, tls=_TLS, election_timeout_ms=200, heartbeat_ms=50)
        self.nodes.config.rename(directory / "raftd.yaml")
        self.nodes.config = directory / "raftd.yaml"
        apply = _import_script("apply", monkeypatch)
        apply.subprocess = SimpleNamespace(run=self._run_in_process)
        self._cluster = apply.Cluster("--config", self.nodes.config)
        self._raftd = apply.raftd
        self._script = script = _import_script("setup", monkeypatch)
        script.SETUP, script.CLIENT_PORT = directory, self.nodes.addresses[1]["client"]
        script.request_secret = self._request_secret
        script.identify_installation = lambda: self.installation
        script.wait_for_nodes = lambda release: self.nodes.running or self.start_node()
        if not has_node:
            script.apply_values = lambda release, record: None

    def _run_in_process(self, command, input, **options):
        """Run a command of raftd without the time that a new process needs."""
        (path := self.directory / "input").write_text(input)
        arguments = [str(path) if each == "/dev/stdin" else each for each in command[1:]]
        result = CliRunner().invoke(main, arguments)
        assert isinstance(result.exception, RaftdError | SystemExit | None), result.exception
        error = str(result.exception) if isinstance(result.exception, RaftdError) else ""
        return CompletedProcess(command, result.exit_code, result.stdout, result.stderr + error)

    def _request_secret(self, name, method, body=None, kind=""):
        suffix = name.removeprefix("raftd-")
        if body is not None:
            self.secrets[suffix] = _merge_patch(self.secrets.get(suffix), body)
            self.secrets[suffix]["metadata"]["resourceVersion"] = "1"
        return deepcopy(self.secrets.get(suffix, {}))

    def read(self, suffix, key):
        return b64decode(self.secrets[suffix]["data"][key])

    def start_node(self):
        for name, source in _NODE_FILES.items():
            (self.directory / name).write_bytes(self.read(*source))
            (self.directory / name).chmod(0o600)
        self.nodes.start(1)
        self.nodes.tls = TlsFiles(*(str(self.directory / name) for name in list(_TLS.values())[:3]))
        self.nodes.leader()

    def write_values(self, revision=1, users=None, policies=None, metadata=None, **values):
        """Write the files of the ConfigMap."""
        users = {"operator": {"role": "operator"}, "shop": {"role": "producer"}} | (users or {})
        suffixes = ["applied", "authority", "revocations", "node-1", *(f"user-{n}" for n in users)]
        secrets = {f"raftd-{suffix}": metadata or {"labels": {}} for suffix in suffixes}
        release = self._script.Release("raftd", revision, secrets, "127.0.0.1", 1, 30, False, False)
        files = {"release": release._asdict() | values, "users": users, "policies": policies or {}}
        for name, content in files.items():
            (self.directory / f"{name}.json").write_text(json.dumps(content))

    def run_job(self, revision=1, is_setup=True, **values):
        self.write_values(revision, **values)
        self._script.TLS = Path(mkdtemp(dir=self.directory))
        self._script.main(is_setup)

    def administer(self, *arguments, input=None):
        return self._raftd(*arguments, "--config", self.nodes.config, input=input)

    def list_items(self):
        return self._cluster.list_items()
