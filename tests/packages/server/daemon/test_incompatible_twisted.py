"""A node does not start with a release of Twisted that has renamed a private name."""

import subprocess
import sys

import pytest

from raftd.testing.local_cluster import free_ports

pytestmark = pytest.mark.extended

#: Run `raftd serve`, with the name in the first argument changed in all modules of Twisted.
SERVE_WITH_RENAMED_NAME = """
import runpy, sys
from importlib.machinery import SourceFileLoader

name, get_code = sys.argv.pop(1), SourceFileLoader.get_code

def get_changed_code(loader, module):
    if module.startswith("twisted.") and name in (source := loader.get_source(module)):
        return compile(source.replace(name, name + "2"), loader.path, "exec")
    return get_code(loader, module)

SourceFileLoader.get_code = get_changed_code
runpy.run_module("raftd", run_name="__main__")
"""
CONFIG = "{cluster: c, data: data, nodes: {1: {host: 127.0.0.1, client: %d, peer: %d}}}"


@pytest.mark.parametrize("name", ["_tempDataBuffer", "_doReadOrWrite", "_poller"])
def test_node_names_the_cause_and_the_remedy(tmp_path, name):
    (tmp_path / "node.yaml").write_text(CONFIG % tuple(free_ports(2)))
    command = [
        sys.executable,
        "-c",
        SERVE_WITH_RENAMED_NAME,
        name,
        "serve",
        "--config",
        "node.yaml",
    ]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=30)
    assert result.returncode == 1
    (line,) = result.stderr.splitlines()
    assert line.startswith("raftd: Twisted ")
    assert f".{name}. " in line
    assert "pip install Twisted==" in line
    assert not (tmp_path / "data").exists()
