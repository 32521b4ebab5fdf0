"""Consistency of the container files. .ci/image builds and runs the image."""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from raftd.protocol.connection.tls import parse_tls_files
from raftd.server import config as configuration
from tests.packages.work.harness import list_children
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow

DOCKERFILE = (ROOT / "Dockerfile").read_text()
COMPOSE = yaml.safe_load((ROOT / "conf/compose.yaml").read_text())


def test_dockerfile_copies_exactly_the_files_that_dockerignore_allows():
    copied = [
        source
        for line in re.findall(r"^COPY (?!--from)(.*)$", DOCKERFILE, re.MULTILINE)
        for source in line.split()[:-1]
    ]
    allowed = {
        line[1:]
        for line in (ROOT / ".dockerignore").read_text().splitlines()
        if line.startswith("!")
    }
    assert set(copied) == allowed
    assert all((ROOT / source).exists() for source in copied)


def test_image_runs_one_node_with_its_data_in_the_volume():
    config = configuration.load(str(ROOT / "conf/container.yaml"))
    assert config.data == re.search(r"^VOLUME (.*)$", DOCKERFILE, re.MULTILINE)[1]
    assert (list(config.nodes), config.address(1).host) == ([1], "0.0.0.0")
    exposed = re.search(r"^EXPOSE (.*)$", DOCKERFILE, re.MULTILINE)[1].split()
    address = config.address(1)
    assert [
        str(port)
        for port in (address.line, address.client, address.peer, address.http, address.health)
    ] == exposed
    assert f'raftd status "$(hostname):{address.client}"' in DOCKERFILE


def test_image_listens_without_tls_only_if_it_is_told_to(tmp_path):
    assert "RAFTD_CONFIG=/etc/raftd/raftd.yaml" in DOCKERFILE
    command = [sys.executable, "-m", "raftd", "serve", "--check", "--data", tmp_path]
    environment = os.environ | {"RAFTD_CONFIG": str(ROOT / "conf/container.yaml")}
    refused = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert (refused.returncode, "or pass --insecure" in refused.stderr) == (1, True)
    subprocess.run([*command, "--insecure"], env=environment, check=True)


def test_compose_file_runs_the_three_nodes_of_its_configuration():
    config = configuration.load(str(ROOT / "conf" / COMPOSE["configs"]["cluster"]["file"]))
    local_config = configuration.load(str(ROOT / "conf/cluster.yaml"))
    nodes, volumes = set(), set()
    for name, service in COMPOSE["services"].items():
        if name == "certificates":
            continue
        node = configuration.choose_node(config, service["command"][-1])
        nodes.add(node)
        volume, certificates = service["volumes"]
        volumes.add(volume.partition(":")[0])
        assert certificates == "tls:/tls:ro"
        assert volume.endswith(f":{config.data}")
        assert name == service["hostname"] == config.address(node).host
        assert service["command"][:2] == ["--config", service["configs"][0]["target"]]
        # the ports of the host are those of conf/cluster.yaml, for three nodes on one machine
        local, address = local_config.address(node), config.address(node)
        listeners = ("line", "client", "http")
        assert service["ports"] == [
            f"127.0.0.1:{getattr(local, listener)}:{getattr(address, listener)}"
            for listener in listeners
        ]
    assert nodes == set(config.nodes)
    assert volumes | {"tls", "authority"} == set(COMPOSE["volumes"])


def test_compose_file_creates_certificates_before_it_starts_nodes(tmp_path):
    service = COMPOSE["services"]["certificates"]
    config = configuration.load(str(ROOT / "conf" / COMPOSE["configs"]["cluster"]["file"]))
    assert service["volumes"] == ["authority:/data", "tls:/tls"]
    *shell, script = service["entrypoint"]
    for name in "data", "tls":
        (tmp_path / name).mkdir()
        script = script.replace(f" /{name}", f" {name}")
    script = script.replace("/etc/raftd/raftd.yaml", str(ROOT / "conf/compose-cluster.yaml"))
    script = script.replace("raftd tls", f"{sys.executable} -m raftd tls")
    for _ in range(2):
        subprocess.run([*shell, script], cwd=tmp_path, check=True)
    withheld = set(os.listdir(tmp_path / "data")) - set(os.listdir(tmp_path / "tls"))
    assert withheld == {"ca.key", "README"}
    assert {
        Path(name).parent for name in (config.tls.ca, config.tls.certificate, config.tls.key)
    } == {Path("/tls")}
    nodes = [service for name, service in COMPOSE["services"].items() if name != "certificates"]
    assert [service["depends_on"] for service in nodes] == [
        {"certificates": {"condition": "service_completed_successfully"}}
    ] * 3
    assert parse_tls_files(nodes[0]["environment"]["RAFTD_URL"]) == (
        "/tls/ca.pem",
        "/tls/operator.pem",
        "/tls/operator.key",
    )


@pytest.mark.extended
def test_first_process_of_a_container_stops_while_it_starts(tmp_path):
    isolated = ["unshare", "--map-root-user", "--pid", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*isolated, "true"]).returncode:
        pytest.skip("needs permission to create user and PID namespaces")
    os.mkfifo(config := tmp_path / "raftd.yaml")
    command = [*isolated, sys.executable, "-m", "raftd", "serve", "--config", config]
    with subprocess.Popen(command) as parent, config.open("w"):  # the node is reading the file
        (node,) = list_children(parent.pid)
        os.kill(node, signal.SIGTERM)
        assert parent.wait(20) == 128 + signal.SIGTERM
