"""A Kubernetes cluster, and a user who follows the manual in one of its namespaces."""

import json
import os
import re
import subprocess
import time
from pathlib import Path

from tests.documents.shell import find_examples
from tests.support.paths import ROOT

MACHINES = [f"node-{number}" for number in range(1, 6)]
IMAGE = "registry.example.com/raftd"
CONFIG = "--config /etc/raftd/raftd.yaml"
_MANUAL = "".join(
    (ROOT / "docs" / page).read_text()
    for page in ("operating/kubernetes.md", "reference/helm-chart.md")
)


def wait_until(condition, description, timeout_s=300):
    deadline_s = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline_s, f"not within {timeout_s} s: {description}"
        time.sleep(2)  # each check starts kubectl
    return result


def find_section(title, manual=_MANUAL):
    return re.search(rf"(?ms)^##+ {re.escape(title)}\n(.*?)(?=^##|\Z)", manual)[1]


def find_yaml(title):
    return re.search(r"(?s)```yaml\n(.*?)```", find_section(title))[1]


class Cluster:
    """The cluster in `directory`. `cluster(...)` runs a command of its script."""

    def __init__(self, directory):
        self.directory = directory

    def command(self, name, *arguments):
        return [Path(__file__).with_name("cluster"), name, self.directory, *map(str, arguments)]

    def __call__(self, name, *arguments):
        subprocess.run(self.command(name, *arguments), check=True, timeout=900)


class Namespace:
    """A shell in an empty directory, whose kubectl selects a new `restricted` namespace."""

    def __init__(self, cluster, name, directory):
        self.cluster = cluster
        self.name = name
        self.directory = directory
        directory.mkdir()
        self._prelude = ""
        self.run("kubectl config view --flatten >kubeconfig; chmod 600 kubeconfig")
        self._prelude = "export KUBECONFIG=$PWD/kubeconfig\n"
        self.run(f"""kubectl create namespace {name}
            kubectl label namespace {name} pod-security.kubernetes.io/enforce=restricted
            kubectl config set-context --current --namespace {name}""")

    def try_run(self, script, input=None):
        return subprocess.run(
            self.cluster.command("run", "bash", "-ec", self._prelude + script),
            cwd=self.directory,
            env={name: value for name, value in os.environ.items() if "RAFTD" not in name},
            input=input or "",
            capture_output=True,
            text=True,
            timeout=1000,
        )

    def run(self, script, input=None):
        result = self.try_run(script, input)
        assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
        return result.stdout

    def follow(self, title, replace=None, only=slice(None), manual=_MANUAL):
        """Run the commands of a section of the manual, and check the output that it shows."""
        examples = list(find_examples(find_section(title, manual)))[only]
        assert examples, title
        for example in examples:
            for placeholder, value in (replace or {}).items():
                example.command = example.command.replace(placeholder, value)
        if not any(example.output for example in examples):  # one shell keeps the variables
            return self.run("\n".join(example.command for example in examples))
        for example in examples:
            output = self.run(example.command)
            assert example.matches(output), (example, output)
        return output

    def administer(self, command):
        """Run a command of raftd with all rights."""
        return self.run(f"kubectl exec raftd-0 -- raftd {command} {CONFIG}")

    def get(self, what):
        return json.loads(self.run(f"kubectl get {what} --output json"))

    def apply(self, *resources):
        items = {"apiVersion": "v1", "kind": "List", "items": resources}
        self.run("kubectl apply --filename -", json.dumps(items))

    def wait_for_voters(self, count):
        """Wait until `count` pods are ready and are the only members. Return the ids."""

        def find_voters():
            ready = self.get("statefulset raftd")["status"].get("readyReplicas")
            result = self.try_run(f"kubectl exec raftd-0 -- raftd member list --json {CONFIG}")
            members = [] if result.returncode else json.loads(result.stdout)["members"]
            voters = {member["node"] for member in members if member["state"] == "voter"}
            return ready == len(voters) == len(members) == count and voters

        return wait_until(find_voters, f"{count} voters")

    def wait_for_file(self, pod, path, expected):
        """Wait until the kubelet has updated a file of a Secret."""
        read = f"kubectl exec {pod} -- cat {path}"
        wait_until(lambda: self.run(read) == expected, f"{pod} has the new {path}")

    def read_secret(self, name, key):
        template = f'{{{{index .data "{key}" | base64decode}}}}'
        return self.run(f"kubectl get secret {name} --template '{template}'")

    def print_state(self):
        script = """kubectl get pods,jobs,pvc --output wide; kubectl events | tail -n 40
            for pod in $(kubectl get pods --output name); do
                echo "== $pod"; kubectl logs $pod | grep -Ev '^(put|ran) ' | tail -n 60; done"""
        print(self.try_run(script).stdout, flush=True)

    def delete(self):
        self.run(f"""kubectl delete statefulset,deployment --all --wait=false
            kubectl delete pods --all --now; kubectl delete namespace {self.name}""")
