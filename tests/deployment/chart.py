"""Render the Helm chart. `python -m tests.deployment.chart` updates the kustomize base from it."""

from __future__ import annotations

import json
import re
import subprocess
import textwrap

from tests.paths import ROOT

CHART = ROOT / "conf/helm"
_HEADER = "# Generated from the Helm chart.\n"
#: The base leaves the namespace and the hash of the configuration to kustomize, and the number of
#: pods to `kubectl scale`. A StatefulSet cannot change its selector, which has only one label.
_OMITTED = re.compile(
    r"(?m)^ *(# Source|namespace|replicas|annotations|imagePullPolicy|helm\.sh/chart|"
    r"app\.kubernetes\.io/(instance|component|managed-by)):.*\n"
)
_TLS_VOLUME = re.compile(r"(?s)projected:.*?\n(?=  volumeClaimTemplates)")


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
    files["raftd.yaml"] = textwrap.dedent(render("config.yaml").partition("raftd.yaml: |\n")[2])
    text = re.sub("image: raftd:.*", "image: raftd", files["statefulset.yaml"])
    volume = "secret: {secretName: raftd-tls, defaultMode: 0440}\n"
    files["statefulset.yaml"] = _TLS_VOLUME.sub(volume, text)
    return {name: _HEADER + text for name, text in files.items()}


if __name__ == "__main__":
    for name, text in generate_base().items():
        (ROOT / "conf/kubernetes" / name).write_text(text)
