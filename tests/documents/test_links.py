"""References between documents, and from the code to documents."""

import ast
import re

import click

from raftd.cli.docs import find_pages, read_section, split_sections
from raftd.cli.main import main
from tests.releases.versions import RELEASES
from tests.support.paths import ROOT

TREES = ("raftd", "docs", "conf", "twisted_plugins")
#: The path of a document, then the title of a section in it: "docs/applications/http.md: Errors".
_SECTION = re.compile(r"(docs/[a-z/-]+\.md)(?:: |, )([A-Z][\w ,-]*?)(?=[).;:\"'`]|$)", re.M)
_LINK = re.compile(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)")


def texts() -> dict[str, str]:
    """Return the text of each file that can refer to a document."""
    kinds = (".py", ".md", ".yml", ".yaml", ".js")
    files = [*ROOT.glob("*"), *(file for tree in TREES for file in (ROOT / tree).rglob("*"))]
    return {str(f.relative_to(ROOT)): f.read_text() for f in files if f.suffix in kinds}


def test_references_to_sections_are_valid():
    wrong = []
    for name, text in texts().items():
        joined = re.sub(
            r'"\s*\n\s*f?"|\n\s*#:? ?|\n\s+', " ", text
        )  # strings and comments can wrap
        for document, section in _SECTION.findall(re.sub("  +", " ", joined)):
            if f"## {section}\n" not in (ROOT / document).read_text():
                wrong.append(f"{name}: {document}: {section}")
    assert not wrong


def test_links_between_documents_are_valid():
    wrong = []
    for name, text in texts().items():
        prose = re.sub(r"(?ms)^```go\n.*?^```", "", text)  # a generic function looks like a link
        for target, anchor in _LINK.findall(prose) if name.endswith(".md") else ():
            path = (ROOT / name).parent / target if target else ROOT / name
            if not path.exists() or (anchor and anchor not in split_sections(path.read_text())):
                wrong.append(f"{name}: {target}#{anchor}")
    assert not wrong


def test_messages_do_not_refer_to_files_of_the_checkout():
    """A user who has installed the package has `raftd docs`, but no directory `docs`."""
    wrong = []
    for name, text in texts().items():
        if name.startswith("raftd/") and name.endswith(".py") and "docs/" in text:
            nodes = list(ast.walk(ast.parse(text)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            constants = {node for node in nodes if isinstance(node, ast.Constant)} - docstrings
            wrong += [f"{name}:{node.lineno}" for node in constants if "docs/" in str(node.value)]
        elif name.endswith((".js", "alerts.yml")):
            wrong += re.findall(r"(?m)^(?! *(?:#|//)).*docs/.*", text)
    assert not wrong


def test_messages_insert_values_into_commands_only_with_format_command():
    """A user pastes these commands into a shell, and names can contain `;`, `$` and `(`."""
    commands = "|".join(main.list_commands(click.Context(main)))
    unquoted = re.compile(rf"`raftd [^`]*\{{|\braftd ({commands}) [^`\n]*\{{")
    wrong = []
    for name, text in texts().items():
        is_message_source = name.startswith("raftd/") and name.endswith(".py") and "raftd " in text
        # These files insert only a seed, and the name of a command.
        if is_message_source and name not in ("raftd/lab/sim_runner.py", "raftd/cli/main.py"):
            for node in ast.walk(ast.parse(text)):
                parts = node.values if isinstance(node, ast.JoinedStr) else []
                message = "".join(p.value if isinstance(p, ast.Constant) else "{}" for p in parts)
                if unquoted.search(message):
                    wrong.append(f"{name}:{node.lineno}")
    assert not wrong


def test_references_to_the_installed_manual_are_valid():
    pages = find_pages()
    references = re.findall(r"`raftd docs ([a-z-]+) ?([a-z -]*)`", "".join(texts().values()))
    assert len(references) > 10
    for page, section in references:
        assert read_section(page, section) in pages[page].read_text(), f"{page} {section} has moved"


def test_pages_for_users_cite_feature_levels_only_in_the_notes_on_versions():
    internal = ("protocol", "architecture", "decisions", "rules", "testing")
    wrong = []
    for name, path in find_pages().items():
        text = path.read_text()
        if name not in (*internal, "versions"):
            wrong += [f"{name}: {found}" for found in re.findall(r"level(?:\]\S+)?\s+\d", text)]
    assert not wrong


def test_upgrade_table_lists_each_released_version():
    text = read_section("versions")
    rows = re.findall(r"^\| ([\d.]+) \| (\w+) \| (\d+) \|", text, re.MULTILINE)
    assert [(version, commit, int(level)) for version, commit, level in rows] == RELEASES[::-1]


def test_nothing_advises_installing_raftd_by_its_name():
    """The packages are not published, so the name finds nothing or a stranger's package."""
    command = r"""(?:pipx?|uv|npm) (?:\w+ )?(?:install|add) (?:-\S+ )*['"]?raftd(?![\w/-])"""
    assert [name for name, text in texts().items() if re.search(command, text)] == []
