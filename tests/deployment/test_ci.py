"""Consistency of `.ci/run`, its stages and GitHub's workflow."""

import re

import yaml

from tests.support.paths import ROOT

DISPATCHER = (ROOT / ".ci/run").read_text()


def list_stages(*groups):
    values = re.findall(rf'(?m)^(?:{"|".join(groups)})="(.*)"', DISPATCHER)
    return set(" ".join(values).split()) - {"$wide"}


def test_each_stage_belongs_to_a_group():
    files = {path.name for path in (ROOT / ".ci/stages").iterdir()}
    assert list_stages("default", "quick", "wide", "long") == files


def test_workflow_runs_the_default_and_the_wide_stages():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    stages = workflow["jobs"]["linux"]["strategy"]["matrix"]["stage"]
    assert set(stages) == list_stages("default", "wide")
