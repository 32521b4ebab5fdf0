"""The StatefulSet in conf/kubernetes, with a process and a network namespace for each pod.

This module changes mounts and interfaces, so it must run in its own namespaces (`ISOLATED`).
"""

import os
import subprocess
import sys
from itertools import count
from pathlib import Path

import yaml

from raftd.testing.local_cluster import wait_for
from tests.clusters.daemon.harness import probe
from tests.clusters.membership.cluster_dns import DOMAIN, ClusterDns, format_search_list
from tests.support.paths import ROOT

#: Prefix for a command whose processes, mounts and interfaces all end with it.
ISOLATED = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
REMOVE_AFTER_S = 3
NAMESPACE = "default"
_GATEWAY = "192.0.2.1"


def run(command, *arguments):
    subprocess.run([*command.split(), *arguments], check=True)


def read_manifest(name):
    return yaml.safe_load((ROOT / "conf/kubernetes" / name).read_text())


class StatefulSet:
    """Pods by ordinal. Only the paths and `remove_after_ms` differ from the manifests.

    This process resolves names like a pod in another Kubernetes namespace.
    """

    def __init__(self, directory):
        assert os.getpid() == 1, "not in separate namespaces"
        self.directory = directory
        self.processes = {}
        self.addresses = {}
        #: Ordinals of the pods whose process has exited without being stopped.
        self.restarts = []
        self._numbers = count(2)
        self._namespaces = {}
        (self._container,) = read_manifest("statefulset.yaml")["spec"]["template"]["spec"][
            "containers"
        ]
        self._config = read_manifest("raftd.yaml")
        self._config["data"] = "data"
        self._config["auto_membership"]["remove_after_ms"] = REMOVE_AFTER_S * 1000
        self._config["tls"] = {
            key: f"{directory}{path}" for key, path in self._config["tls"].items()
        }
        (directory / "raftd.yaml").write_text(yaml.safe_dump(self._config))
        self.raftd("tls", "init")
        for key in directory.glob("tls/*.key"):
            key.chmod(0o440)
        run("mount -t tmpfs none /run")
        resolver = f"nameserver {_GATEWAY}\nsearch {format_search_list('other')}\noptions ndots:5\n"
        for name, text in {"resolv.conf": resolver, "nsswitch.conf": "hosts: dns\n"}.items():
            (directory / name).write_text(text)
            target = Path("/etc", name).resolve()
            if target.is_relative_to("/run"):
                target.parent.mkdir(parents=True, exist_ok=True)
                target.touch()
            run("mount --bind", directory / name, target)
        run("ip link set lo up")
        run("ip link add pods up type bridge")
        run("ip link set pods address 02:00:00:00:00:01")  # by default it changes with the ports
        run(f"ip address add {_GATEWAY}/24 dev pods")
        self._dns = ClusterDns(_GATEWAY)

    def raftd(self, *arguments, pod=None):
        """Run a command, optionally in a pod."""
        python = [sys.executable, "-m"] if pod is None else self._enter(pod)
        command = [*python, "raftd", *arguments, "--config", "raftd.yaml"]
        subprocess.run(command, cwd=self.directory, check=True)

    def host(self, pod):
        return self._config["nodes"][pod + 1]["host"]

    def volume(self, pod):
        return self.directory / f"raftd-{pod}"

    def publish(self):
        """Update the DNS records. The service for clients always selects the lowest pod."""
        names = {f"raftd-{pod}.raftd": address for pod, address in self.addresses.items()}
        names["raftd-client"] = self.addresses[min(self.addresses)]
        self._dns.records = {f"{name}.{NAMESPACE}.svc.{DOMAIN}": ip for name, ip in names.items()}

    def create(self, *pods):
        """Start pods with addresses that have never been used."""
        for pod in pods:
            number = next(self._numbers)
            name = self._namespaces[pod] = f"pod{number}"
            self.addresses[pod] = f"192.0.2.{number}"
            run(f"ip netns add {name}")
            run(f"ip link add {name} up master pods type veth peer eth0 netns {name}")
            run(f"ip -n {name} address add {self.addresses[pod]}/24 dev eth0")
            run(f"ip -n {name} link set eth0 up")
            run(f"ip -n {name} link set lo up")
            self.volume(pod).mkdir(exist_ok=True)
            (self.volume(pod) / "raftd.yaml").write_text(yaml.safe_dump(self._config))
            self._start(pod)

    def _enter(self, pod):
        """Return the command that runs a Python module in a pod."""
        return [
            *("ip", "netns", "exec", self._namespaces[pod], "unshare", "--uts"),
            *("env", f"LOCALDOMAIN={format_search_list(NAMESPACE)}"),
            *("sh", "-c", f'hostname raftd-{pod} && exec "$@"', "sh", sys.executable, "-m"),
        ]

    def _start(self, pod):
        command = [
            *self._enter(pod),
            *self._container["command"],
            *(word.removeprefix("/etc/raftd/") for word in self._container["args"]),
        ]
        with (self.directory / f"raftd-{pod}.log").open("a") as log:
            self.processes[pod] = subprocess.Popen(command, cwd=self.volume(pod), stderr=log)

    def delete(self, *pods):
        for pod in pods:
            self.processes[pod].terminate()
        for pod in pods:
            self.processes.pop(pod).wait(30)
            self.set_link(pod, "down")
            del self.addresses[pod]
        self.publish()

    def set_link(self, pod, state):
        run(f"ip link set {self._namespaces[pod]} {state}")

    def probe(self, pod, kind):
        check = self._container[kind]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in self._container["ports"]}
        return probe({"host": self.addresses[pod], "health": ports[check["port"]]}, check["path"])

    def wait_for_probes(self, kind):
        """Wait until all pods pass a probe. Like the kubelet, restart processes that exit."""

        def have_passed():
            for pod, process in self.processes.items():
                if process.poll() is not None:
                    assert process.returncode == 0
                    self.restarts.append(pod)
                    self._start(pod)
            return all(self.probe(pod, kind) == 200 for pod in self.processes)

        wait_for(have_passed, 60, kind)
