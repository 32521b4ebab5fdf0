"""The systemd units and the Kubernetes base agree with their configuration files."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from raftd.cli.main import main
from raftd.server.config import LISTENERS, load
from tests.support.paths import ROOT

CONF = ROOT / "conf"
PROGRAM = "/opt/raftd/bin/raftd"
SERVICES = ("raftd.service", "raftd-backup.service")

needs_systemd = pytest.mark.skipif(
    not shutil.which("systemd-analyze"), reason="systemd is not installed"
)


def analyze(*arguments):
    return subprocess.run(["systemd-analyze", *arguments], capture_output=True, text=True)


@pytest.mark.extended
@needs_systemd
def test_units_are_valid(tmp_path):
    for name in (*SERVICES, "raftd-backup.timer"):
        unit = (CONF / "systemd" / name).read_text()
        (tmp_path / name).write_text(unit.replace(PROGRAM, sys.executable))
    result = analyze("verify", "--recursive-errors=no", *tmp_path.iterdir())
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.extended
@needs_systemd
@pytest.mark.parametrize("name", SERVICES)
def test_services_have_an_exposure_of_at_most_two(name):
    result = analyze("security", "--offline=true", "--threshold=20", CONF / "systemd" / name)
    assert result.returncode == 0, result.stdout


@pytest.mark.parametrize("name", SERVICES)
def test_services_have_valid_options_and_write_to_their_state_directory(name):
    unit = (CONF / "systemd" / name).read_text()
    command, *arguments = re.search(f"ExecStart={PROGRAM} (.*)", unit)[1].split()
    options = main.commands[command].make_context(command, arguments).params
    directory = options.get("path") or load(str(CONF / "systemd/raftd.yaml")).data
    assert f"\nStateDirectory={Path(directory).relative_to('/var/lib')}\n" in unit


def read_manifest(name):
    return yaml.safe_load((CONF / "kubernetes" / name).read_text())


def test_stateful_set_has_the_names_ports_and_volumes_of_its_configuration():
    config = load(str(CONF / "kubernetes/raftd.yaml"))
    spec = read_manifest("statefulset.yaml")["spec"]
    domain = f"{read_manifest('kustomization.yaml')['namespace']}.svc.cluster.local"
    (container,) = spec["template"]["spec"]["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    assert f"raftd-client.{domain}" in config.http_names
    assert (mounts["data"], mounts["tls"]) == (config.data, str(Path(config.tls.key).parent))
    for ordinal, address in enumerate(config.nodes.values()):
        assert address.host == f"raftd-{ordinal}.{spec['serviceName']}.{domain}."
        assert {name: getattr(address, name) for name in LISTENERS} == ports


def test_applying_the_base_keeps_the_number_of_pods():
    assert "replicas" not in read_manifest("statefulset.yaml")["spec"]
    assert "replicas" not in read_manifest("kustomization.yaml")


def test_pods_start_together_and_stop_only_when_that_is_safe():
    spec, budget = (
        read_manifest(f"{name}.yaml")["spec"] for name in ("statefulset", "disruption-budget")
    )
    assert spec["podManagementPolicy"] == "Parallel"
    assert spec["updateStrategy"] == {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}
    hook = spec["template"]["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    options = main.commands[hook[1]].commands[hook[2]].make_context(hook[2], hook[3:]).params
    assert options["wait"] < spec["template"]["spec"]["terminationGracePeriodSeconds"]
    assert spec["selector"] == {"matchLabels": {"app.kubernetes.io/name": "raftd"}}  # immutable
    assert budget == {"maxUnavailable": 1, "selector": spec["selector"]}
