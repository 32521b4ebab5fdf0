"""The examples in the documents of the released versions work with the current code."""

import ast
import json
import os
import re
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest
import yaml

from raftd.testing.local_cluster import LocalCluster
from tests.packages.client.harness import url
from tests.releases.versions import SUPPORTED, extract_source
from tests.support.paths import ROOT

RUNNER = Path(__file__).with_name("example_runner.py")
#: A fenced block with its language, or an indented block.
BLOCK = re.compile(r"^ *```(\w*)\n((?s:.*?))^ *```|(?<=\n\n)((?: {4}.*\n|\n)+)", re.MULTILINE)
SHELL_LINE = re.compile(r"^(\$|pip) .*\n", re.MULTILINE)

pytestmark = [pytest.mark.load, pytest.mark.wide]


def find_examples(text):
    """Yield the blocks of Python code in a page."""
    for language, fenced, indented in BLOCK.findall(text):
        source = SHELL_LINE.sub("", dedent(fenced or indented)).strip()
        if language == "python" or (indented and is_python(source)):
            yield source
        elif language == "yaml" and "kind: ConfigMap" in source:
            yield from find_mounted_programs(source)
        else:
            assert not re.search(r"(from|import) raftd\b", source), f"not run: {source}"


def find_mounted_programs(source):
    """Yield the Python files in the ConfigMaps of a Kubernetes manifest."""
    for resource in yaml.safe_load_all(source):
        for name, text in resource.get("data", {}).items():
            if name.endswith(".py"):
                yield f"# {name}\n{text}"


def is_python(source):
    try:
        nodes = ast.walk(ast.parse(source))
    except SyntaxError:
        return False
    return any(isinstance(node, ast.Call | ast.Import | ast.ImportFrom) for node in nodes)


def run(program, directory, examples="", address=""):
    done = subprocess.run(
        [sys.executable, "-P", str(program)],
        input=examples,
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT), "RAFTD_URL": address},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, f"{done.stdout[-1000:]}{done.stderr}"
    return done.stdout


@pytest.mark.parametrize("release", SUPPORTED, ids=str)
def test_examples_in_released_pages(tmp_path, tmp_path_factory, release):
    source = extract_source(release, tmp_path_factory.mktemp("released"), "README.md", "docs")
    pages = {page: list(find_examples(page.read_text())) for page in sorted(source.rglob("*.md"))}
    assert pages[source / "README.md"]
    del pages[source / "docs/reference/python-api.md"]  # its blocks are signatures
    with LocalCluster(tmp_path, 1) as cluster:
        cluster.leader()
        for page, examples in pages.items():
            # The examples must not connect to the addresses in their text.
            local = [re.sub(r"raftd://[^\"'\s]+", url(cluster), text) for text in examples]
            local = [text.replace("11300", str(cluster.line_address(1)[1])) for text in local]
            if local:
                run(RUNNER, tmp_path_factory.mktemp(page.stem), json.dumps(local), url(cluster))


@pytest.mark.parametrize("release", SUPPORTED, ids=str)
def test_released_celery_example(tmp_path, release):
    documents = extract_source(release, tmp_path, "docs") / "docs"
    (example,) = documents.glob("*.py")
    assert run(example, documents).endswith("all 10 tasks are done\n")
