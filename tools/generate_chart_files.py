"""Render the Helm chart.

`python -m tools.generate_chart_files` updates the policies in its schema, and the kustomize base.
"""

import json
import re
import subprocess

import msgspec
import yaml

from raftd.protocol.wire.policy_document import PolicyDocument
from raftd.protocol.wire.tube_names import TubeName
from tests.support.paths import ROOT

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
#: The rules of `find_policy_problem` for pairs of fields: a field, values, required fields.
_REQUIREMENTS = [
    ("burst", {"minimum": 2}, ["rate"]),
    ("overflow", {"not": {"const": "reject"}}, ["max_jobs", "max_bytes"]),
    ("overflow", {"const": "dead_letter_oldest"}, ["dead_letter"]),
    ("on_expire", {"const": "dead_letter"}, ["dead_letter"]),
    ("on_dead", {"const": "hold"}, ["ordered"]),
    ("history", {"const": True}, ["retain_s"]),
]


def _simplify(schema, definitions):
    """Return a schema without references and alternatives, with which Helm's errors are short."""
    if "$ref" in schema:
        return _simplify(definitions[schema["$ref"].rpartition("/")[2]], definitions)
    result = {
        key: value
        for key, value in schema.items()
        if key not in ("title", "description", "default")
    }
    if options := [_simplify(each, definitions) for each in result.pop("anyOf", ())]:
        for option in options:
            result |= option
        if "enum" in result:
            result = {"enum": [*result["enum"], None]}
        else:
            result["type"] = [option["type"] for option in options]
    if "properties" in result:
        fields = result["properties"].items()
        result["properties"] = {name: _simplify(field, definitions) for name, field in fields}
    if "pattern" in result:  # Go has no lookahead, and needs none
        result["pattern"] = result["pattern"].removesuffix(r"(?!\n)")
    return {key: value for key, value in result.items() if value != []}


def _when(name, values, then):
    return {
        "if": {"type": "object", "required": [name], "properties": {name: values}},
        "then": then,
    }


def _require(name, *alternatives):
    if alternatives:
        return {"anyOf": list(map(_require, (name, *alternatives)))}
    return {"required": [name], "properties": {name: {"not": {"enum": [None, False]}}}}


def generate_schema():
    """Return the text of the chart's schema, whose last definition comes from the API's."""
    (policy, tube), definitions = msgspec.json.schema_components([PolicyDocument, TubeName])
    fields = _simplify(policy, definitions)["properties"]
    fields["dead_letter"]["type"].append("integer")  # Helm reads the name 123 as a number
    rules = [_when(name, values, _require(*names)) for name, values, names in _REQUIREMENTS]
    serial = {"properties": {"group_concurrency": {"maximum": 1}}}
    rules.append(_when("ordered", {"const": True}, serial))
    field_lines = [f"{json.dumps(name)}: {json.dumps(field)}" for name, field in fields.items()]
    separator = ",\n          "
    text = (CHART / "values.schema.json").read_text()
    return f"""\
{text[: text.rindex('"policies": ')]}"policies": {{
      "$comment": "Generated from the schema of the API.",
      "type": "object",
      "propertyNames": {json.dumps(_simplify(tube, definitions))},
      "additionalProperties": {{
        "type": ["object", "null"],
        "additionalProperties": false,
        "properties": {{
          {separator.join(field_lines)}
        }},
        "allOf": [
          {separator.join(map(json.dumps, rules))}
        ]
      }}
    }}
  }}
}}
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
    text = re.sub(r"(?s)# If the cluster has lost.*?raftd\]", "command: [raftd]", text)
    text = re.sub(r".*name: setup, .*\n", "", text)
    metadata = yaml.safe_load(text)["spec"]["template"]["metadata"]
    files["raftd.yaml"] = metadata["annotations"]["raftd/config"] + "\n"
    text = re.sub(r"(?s)      annotations:\n.*?\n(?=    spec:)", "", text)
    files["statefulset.yaml"] = re.sub(r"(?s)      volumes:\n.*(?=  volumeClaim)", _VOLUMES, text)
    return {name: _HEADER + text for name, text in files.items()}


if __name__ == "__main__":
    (CHART / "values.schema.json").write_text(generate_schema())
    for name, text in generate_base().items():
        (ROOT / "conf/kubernetes" / name).write_text(text)
