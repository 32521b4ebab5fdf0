"""The theory of operation in the docstring of each package."""

import ast
import re

import pytest

from tests.support.paths import ROOT

PACKAGES = sorted(
    str(path.parent.relative_to(ROOT)) for path in (ROOT / "raftd").rglob("__init__.py")
)
TOP_LEVEL = [
    name
    for name in PACKAGES
    if re.fullmatch(r"raftd/((protocol/|server/)?\w+|common/system|cli/moving)", name)
]
#: A module, a document, or a folder with a trailing slash.
_PATH = re.compile(r"`(\w[\w/.-]*(?:\.py|\.md|/))`")


def read_docstring(package: str) -> str:
    return ast.get_docstring(ast.parse((ROOT / package / "__init__.py").read_text()))


@pytest.mark.parametrize("package", TOP_LEVEL)
def test_top_level_package_is_explained_in_ten_to_thirty_lines(package):
    assert 10 <= len(read_docstring(package).splitlines()) <= 30


@pytest.mark.parametrize("package", PACKAGES)
def test_package_docstring_names_only_files_that_exist(package):
    """A path is relative to the package or to the repository."""
    missing = [
        path
        for path in _PATH.findall(read_docstring(package))
        if not (ROOT / package / path).exists() and not (ROOT / path).exists()
    ]
    assert not missing
