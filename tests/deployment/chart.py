"""Render the Helm chart. `python -m tests.deployment.chart` updates the kustomize base from it."""

from __future__ import annotations

import json
import re
import subprocess

import yaml

from tests.paths import ROOT

CHART = ROOT / "conf/helm"
_HEADER = "# Generated from the Helm chart.\n"
#: The base leaves the namespace to kustomize, and the number of pods to `kubectl scale`.
#: A StatefulSet cannot change its selector, which has only one label.
_OMITTED = re.compile(
    r"(?m)^ *(# Source|namespace|replicas|imagePullPolicy|helm\.sh/chart|"
    r"app\.kubernetes\.io/(instance|component|managed-by)):.*\n"
)
#: In the base, kustomize generates a ConfigMap for each version of the configuration.
_VOLUMES = """\
      volumes:
        - name: config
          configMap: {name: raftd}
        - name: tls
          secret: {secretName: raftd-tls, defaultMode: 0440}
"""


def helm(*arguments, values):
    command = ["helm", *arguments, "--values", "-"]
    values = {"image": {"repository": "raftd"}, **values}
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)


def generate_base():
    """Return the text of each generated file of conf/kubernetes."""

    def render(name):
        result = helm("template", "raftd", CHART, "--show-only", f"templates/{name}", values={})
        assert result.returncode == 0, result.stderr
        text = _OMITTED.sub("", result.stdout.removeprefix("---\n"))
        return re.sub(r"\n\n+", "\n", text)

    names = ("disruption-budget.yaml", "services.yaml", "statefulset.yaml")
    files = {name: render(name) for name in names}
    text = re.sub("image: raftd:.*", "image: raftd", files["statefulset.yaml"])
    metadata = yaml.safe_load(text)["spec"]["template"]["metadata"]
    files["raftd.yaml"] = metadata["annotations"]["raftd/config"] + "\n"
    text = re.sub(r"(?s)      annotations:\n.*?\n(?=    spec:)", "", text)
    files["statefulset.yaml"] = re.sub(r"(?s)      volumes:\n.*(?=  volumeClaim)", _VOLUMES, text)
    return {name: _HEADER + text for name, text in files.items()}


if __name__ == "__main__":
    for name, text in generate_base().items():
        (ROOT / "conf/kubernetes" / name).write_text(text)
