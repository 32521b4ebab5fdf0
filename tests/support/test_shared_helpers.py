"""No file imports a test file. Shared helpers are in harness modules."""

import re

import pytest

from tests.support.paths import ROOT

FILES = sorted((ROOT / "tests").rglob("*.py"))
#: An import statement, also in the text of a program that a test runs.
_IMPORT = re.compile(r"^ *(?:from \S+ )?import (?:\([^)]*\)|.*)", re.MULTILINE)


def find_imported_tests(source: str) -> list[str]:
    """Return the names of the test modules and test functions that `source` imports."""
    return [name for found in _IMPORT.findall(source) for name in re.findall(r"\btest_\w+", found)]


@pytest.mark.parametrize(
    "statement",
    [
        "import tests.packages.server.jobs.test_machine",
        "from tests.packages.server.jobs.test_machine import Queue",
        "from tests.packages.server.jobs import test_machine as machine",
        "from tests.packages.server.jobs import (\n    harness,\n    test_machine,\n)",
        "def f():\n    from .test_machine import *",
    ],
)
def test_each_form_of_import_is_found(statement):
    assert find_imported_tests(statement) == ["test_machine"]


def test_no_file_imports_a_test_file():
    found = {str(path): names for path in FILES if (names := find_imported_tests(path.read_text()))}
    assert not found, "move the shared code to a `harness.py`"
