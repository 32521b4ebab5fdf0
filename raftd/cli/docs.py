"""`raftd docs`: the manual, which is installed with the package."""

import re
from functools import cache
from pathlib import Path

import click

import raftd

#: A heading, or a code block, in which `#` starts a comment.
_HEADING = re.compile(r"^```.*?^```|^(#+) ([^\n]+)", re.MULTILINE | re.DOTALL)
#: A row of the index's table: the group, if the row starts one, and the name of the page.
_INDEX_ROW = re.compile(r"^\| (?:\*\*(.+?)\*\* )?\| \[([a-z-]+)\]", re.MULTILINE)


def find_shipped_directory(name: str) -> Path:
    """Return a directory that is installed in the package, or is next to it in a checkout."""
    package = Path(raftd.__file__).parent
    return package / name if (package / name).is_dir() else package.parent / name


@cache
def find_pages() -> dict[str, Path]:
    """Return the files of the manual by page name."""
    paths = find_shipped_directory("docs").rglob("*.md")
    return {path.stem: path for path in sorted(paths, key=lambda path: path.stem)}


def make_anchor(title: str) -> str:
    """Return the name of a section as it appears in links."""
    return re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")


@cache
def split_sections(text: str) -> dict[str, str]:
    """Return the sections of a page by anchor. Each section includes its subsections."""
    headings = [match for match in _HEADING.finditer(text) if match[1]]
    sections: dict[str, str] = {}
    for number, heading in enumerate(headings, 1):
        ends = (later.start() for later in headings[number:] if len(later[1]) <= len(heading[1]))
        sections.setdefault(make_anchor(heading[2]), text[heading.start() : next(ends, None)])
    return sections


def read_section(page: str, name: str = "") -> str:
    """Return the section with this name, or else the first whose name starts with it.

    Without a name, return the page. Raises UsageError.
    """
    text = find_pages()[page].read_text(encoding="utf-8")
    if not name:
        return text
    sections, anchor = split_sections(text), make_anchor(name)
    for candidate in (anchor, *sections):
        if candidate.startswith(anchor) and candidate in sections:
            return sections[candidate]
    raise click.UsageError(f"no section {name!r}; available: {', '.join(sections)}")


def list_pages() -> str:
    """Return the name and the title of each page, in the groups of the index."""
    lines = []
    for group, page in _INDEX_ROW.findall(read_section("index")):
        if group:
            lines += ["", f"{group}:"]
        title = read_section(page).partition("\n")[0].removeprefix("# ")
        lines.append(f"  {page:20}{title}")
    return "\n".join(lines).lstrip()


@click.command(short_help="Show the manual.")
@click.argument("page", required=False)
@click.argument("section", nargs=-1, metavar="[SECTION]")
def docs(page: str | None, section: tuple[str, ...]) -> None:
    """Show a page of the manual, or one of its sections. Without PAGE, list the pages.

    SECTION is the beginning of a title, as in `raftd docs backups test`. PAGE can also be the
    target of a link, such as `sizing.md#disk`.
    """
    pages = find_pages()
    if page is None:
        click.echo(list_pages())
        return
    target, _, anchor = page.partition("#")
    name = Path(target).stem
    if name not in pages:
        raise click.UsageError(f"no page {target!r}; available: {', '.join(pages)}")
    click.echo_via_pager(read_section(name, " ".join(section) or anchor).rstrip())
