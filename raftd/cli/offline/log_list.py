"""`raftd log list`: the table of the files in a data directory."""

from rich.console import Group, RenderableType
from rich.text import Text

from raftd.cli.support.output import create_console, format_size
from raftd.cli.support.tables import format_table
from raftd.common.terminal.console_width import ensure_width
from raftd.server.backups.verify import find_start_problems
from raftd.server.storage.bodies import body_path
from raftd.server.storage.filesystem import FileSystem
from raftd.server.storage.inspect import (
    SegmentReport,
    SnapshotReport,
    find_body_files,
    find_identity,
    find_segments,
    find_snapshots,
    read_consistently,
)


def show(fs: FileSystem, directory: str) -> bool:
    """Print a table of the files. Return whether all files exist and are undamaged."""
    console = ensure_width(create_console())
    is_intact, overview = read_consistently(
        fs, directory, lambda: _build_overview(fs, directory, console.width), lambda found: found[0]
    )
    console.print(overview, soft_wrap=True)
    return is_intact


def _build_overview(fs: FileSystem, directory: str, width: int) -> tuple[bool, RenderableType]:
    identity, problems = find_identity(fs, directory)
    if identity is None:
        text = f"{directory} is not a valid data directory: {'; '.join(problems)}"
        return False, Text(text, style="red")
    header = Text(
        f"node {identity.node} of cluster {identity.cluster!r}, "
        f"id {identity.cluster_id.hex() or 'not known yet'}; "
        f"term {identity.term}, vote {identity.voted_for or 'none'}, "
        f"incarnation {identity.incarnation}"
        f"{', uncertain log tail' if identity.uncertain else ''}"
    )
    rows = []
    is_intact, meta = not problems, None
    for snapshot in find_snapshots(fs, directory, verify=False):
        is_intact = is_intact and not snapshot.problem
        rows.append(_snapshot_row(snapshot))
        meta = snapshot.meta
    for file, is_present in find_body_files(fs, directory, meta, verify=False):
        is_intact = is_intact and is_present
        problem = "" if is_present else Text("missing, or has the wrong size", style="red")
        size = format_size(file.size_bytes)
        rows.append([body_path("bodies", file.number), size, "bodies", "–", "–", "–", problem])
    for segment in find_segments(fs, directory, identity.first_segment):
        is_intact = is_intact and segment.is_intact
        rows.append(_segment_row(segment))
    if is_intact:
        problems = find_start_problems(fs, directory)
    headings = ("file", "size", "entries", "first", "last", "terms", "")
    texts = format_table(headings, rows, ("size", "entries", "first", "last"), width)
    styles = ["bold", *(row[-1].style if isinstance(row[-1], Text) else "" for row in rows)]
    lines = map(Text, texts, styles, strict=True)
    return is_intact and not problems, Group(
        header, *lines, *(Text(problem, style="red") for problem in problems)
    )


def _snapshot_row(snapshot: SnapshotReport) -> list[object]:
    index, term = (snapshot.meta.index, snapshot.meta.term) if snapshot.meta else ("–", "–")
    size = format_size(snapshot.size_bytes)
    return [f"snap/{snapshot.name}", size, "state", "–", index, term, snapshot.problem]


def _segment_row(segment: SegmentReport) -> list[object]:
    ranges = segment.ranges
    terms = sorted({entry_range.term for entry_range in ranges})
    span = "–" if not terms else str(terms[0]) if len(terms) == 1 else f"{terms[0]}–{terms[-1]}"
    first, last = (ranges[0].first, ranges[-1].last) if ranges else ("–", "–")
    size = format_size(segment.size_bytes)
    problem = Text(segment.problem, style="" if segment.is_intact else "red")
    return [f"log/{segment.name}", size, segment.entry_count, first, last, span, problem]
