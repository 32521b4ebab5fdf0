"""The versions of dependencies that `pyproject.toml` allows, and those that CI and the image use.

`.ci/run compatibility` tests the oldest frameworks.
"""

import re
import tomllib
from itertools import chain

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT

SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
DEPENDENCIES = SETTINGS["project"]["dependencies"]
EXTRAS = SETTINGS["project"]["optional-dependencies"]


@pytest.mark.parametrize(
    ("extra", "name", "version"),
    [
        ("celery", "celery", "5.3.6"),
        ("dramatiq", "dramatiq", "1.17"),
        ("taskiq", "taskiq", "0.12.6"),
        ("django", "Django", "5.2"),
    ],
)
def test_extras_do_not_force_an_upgrade(extra, name, version):
    required = map(Requirement, DEPENDENCIES + EXTRAS[extra])
    (requirement,) = (requirement for requirement in required if requirement.name == name)
    assert version in requirement.specifier


def test_each_requirement_is_pinned_to_an_allowed_version():
    """CONTRIBUTING.md explains how to update `constraints.txt`."""
    pins = re.findall(r"(?m)^([\w-]+)==(\S+)", (ROOT / "constraints.txt").read_text())
    groups = [DEPENDENCIES, SETTINGS["build-system"]["requires"]]
    groups += [*EXTRAS.values(), *SETTINGS["dependency-groups"].values()]
    for requirement in map(Requirement, chain(*groups)):
        versions = [pin for name, pin in pins if name == canonicalize_name(requirement.name)]
        assert versions or requirement.name == "raftd", requirement
        assert all(version in requirement.specifier for version in versions), requirement
