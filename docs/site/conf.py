"""Sphinx configuration. The source directory is the root of the repository.

The README is the first page, and the table in `docs/index.md` defines the navigation. The Markdown
files therefore need no Sphinx directives, and remain readable on a git host.
"""

import posixpath
import re
import shutil
import sys
from pathlib import Path

from sphinx.application import Sphinx
from sphinx.pycode import ModuleAnalyzer

import raftd

sys.path.append(str(Path(__file__).parent))

project = "raftd"
release = raftd.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx_markdown_builder", "api_page"]
root_doc = "README"
include_patterns = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "docs/**.md", "docs/*/*.rst"]
exclude_patterns = ["docs/reference/python-api.md"]  # generated from python-api.rst
nitpicky = True
smartquotes = False  # it would turn the hyphens of --option into a dash
myst_heading_anchors = 4
highlight_language = "text"
html_theme = "furo"
html_show_copyright = False
html_copy_source = False
markdown_bullet = "-"

autodoc_default_options = {"members": True}
add_module_names = False
python_use_unqualified_type_names = True
python_maximum_signature_line_length = 80
toc_object_entries_show_parents = "hide"
# In a docstring, a name in backticks is a link if it names an object, and otherwise code.
default_role = "py:obj"
nitpick_ignore_regex = [
    ("py:obj", ".*"),
    # Type variables, and the types of other packages. Any other type must have an entry.
    ("py:class", r"(.*\.)?(P|R|T|State|Lifespan|_Decorator)|P\.(args|kwargs)"),
    ("py:class", r"(collections|contextlib|datetime|msgspec|random|twisted|uuid)\..*|datetime"),
]

# Autodoc cannot show overloads that have a ParamSpec, so it shows the implementation.
_steps = ModuleAnalyzer.for_module("raftd.tasks.steps")
_steps.analyze()
del _steps.overloads["AsyncStep.__call__"]

#: A row of the index's table: the group, if the row starts one, and the page.
_ROW = re.compile(r"^\| (?:\*\*(.+?)\*\* )?\| \[.+?\]\((.+?)\.md\)", re.MULTILINE)


def add_navigation(app: Sphinx, name: str, source: list[str]) -> None:
    """Append a hidden table of contents for each group of pages to the README."""
    if name != root_doc:
        return
    groups = [":hidden:\n\ndocs/index\n"]
    for group, page in _ROW.findall(Path(app.srcdir, "docs/index.md").read_text()):
        if group:
            groups.append(f":hidden:\n:caption: {group}\n\n")
        groups[-1] += f"{posixpath.normpath(f'docs/{page}')}\n"
    source[0] += "".join(f"\n```{{toctree}}\n{group}```\n" for group in groups)


def add_index(app: Sphinx, error: Exception | None) -> None:
    """Copy the first page to the name that web servers look for."""
    if error is None and app.builder.name == "html":
        shutil.copy(Path(app.outdir, f"{root_doc}.html"), Path(app.outdir, "index.html"))


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_navigation)
    app.connect("build-finished", add_index)
