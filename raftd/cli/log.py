"""`raftd log`: the contents of a data directory."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any, NamedTuple

import msgspec
from rich.console import Console, Group, RenderableType
from rich.table import Table
from rich.text import Text

from raftd.cli.output import with_aliases
from raftd.cli.status import size
from raftd.client.connection import printable
from raftd.errors import CorruptionError
from raftd.jobs import commands as c
from raftd.jobs import operations, rights
from raftd.raft.membership import decode
from raftd.raft.messages import Entry, EntryKind
from raftd.storage.filesystem import FileSystem
from raftd.storage.inspect import (
    SegmentFound,
    SnapshotFound,
    find_identity,
    find_segments,
    find_snapshots,
    read_consistently,
    read_log,
)

#: Maximum number of body bytes to display.
_MAX_BODY_BYTES = 40
#: Fields that are secrets if they contain bytes. A `token` can also be a number, which identifies a
#: reservation, or text, which is the name of a user's token.
_SECRETS = {"token", "proof", "salt", "digest"}
_REDACTED = b"[redacted]"

#: Former names of JSON fields, which are still printed.
_ALIASES = {"session_timeout_ms": "session_grace_ms"}
#: Values of `type` in JSON for classes that have been renamed.
_EARLIER_TYPES: dict[type, str] = {c.SessionRequest: "Ask", c.ChangeSchedule: "OfSchedule"}
#: Values of `command` in JSON that differ from the class name in snake case.
_COMMAND_NAMES: dict[type, str] = {
    c.SessionRequest: "operation",
    c.ChangeSchedule: "schedule",
    operations.Pause: "pause_tube",
}
#: Commands that wrap an operation.
_Wrapper = c.SessionRequest | c.Replay | c.ChangeSchedule | c.Perform
Print = Callable[[str], None]


class Filter(NamedTuple):
    """A filter for entries and their commands. None matches everything."""

    first: int = 0
    last: int | None = None
    kind: str | None = None
    job: int | None = None
    tube: str | None = None

    def matches(self, entry: Entry, tubes: list[set[str]]) -> bool:
        """Return whether the entry is selected. `tubes` contains the tubes of each command."""
        if entry.index < self.first or (self.last is not None and entry.index > self.last):
            return False
        if self.kind is not None and self.kind != find_kind(entry):
            return False
        if self.job is None and self.tube is None:
            return True
        return any(
            self.matches_command(*pair) for pair in zip(decode_commands(entry), tubes, strict=True)
        )

    def matches_command(self, command: c.Command, tubes: set[str]) -> bool:
        if self.job is not None and self.job not in find_jobs(command):
            return False
        return self.tube is None or self.tube in tubes


def find_jobs(command: c.Command) -> list[int]:
    """Return the job ids that a command refers to."""
    if not isinstance(command, _Wrapper):
        return [command.id] if hasattr(command, "id") else []
    if not isinstance(command.what, operations.JobsOperation):
        return []
    return [job if isinstance(job, int) else job[0] for job in command.what.jobs]


def _find_tubes(command: c.Command | operations.Operation) -> set[str]:
    """Return the tube names that a command refers to."""
    if isinstance(command, _Wrapper):
        return _find_tubes(command.what)
    match command:
        case operations.Put() | operations.Reserve() | operations.Subscribe():
            return set(command.tubes)
        case operations.Replay(which=selection, to=to):
            return {selection.tube, selection.origin, to} - {""}
        case operations.SetSchedule(plan=plan) if plan is not None:
            return {plan.tube}
        case operations.SetPolicies(changes=changes) | c.SetPolicies(changes=changes):
            return {change.tube for change in changes}
    return {command.tube} if hasattr(command, "tube") else set()


class _UsedTubes:
    """The tube that each session uses, according to the `use` commands in the log."""

    def __init__(self) -> None:
        self._used: dict[tuple[int, int, int], str] = {}

    def find_tubes(self, entry: Entry) -> list[set[str]]:
        """Return the tubes of each command in the entry."""
        payload = (
            c.decode_payload(entry.data) if entry.kind is EntryKind.BATCH and entry.data else None
        )
        if not isinstance(payload, c.Batch):
            return []
        tubes: list[set[str]] = []
        for command in payload.commands:
            key = (payload.node, payload.incarnation, command.session)
            if isinstance(command, c.Use):
                self._used[key] = command.tube
            if isinstance(command, (c.Put, c.Kick)):
                tube = getattr(command, "tube", "") or self._used.get(key, "default")
                tubes.append({tube})
            else:
                tubes.append(_find_tubes(command))
        return tubes


KINDS = (
    "noop",
    "config",
    "time",
    "batch",
    "open-gateway",
    "close-gateway",
    "settings",
    "disk-space",
    "features",
    "directory",
    "tick",
    "unreadable",
)
_PAYLOADS: dict[type, str] = {
    c.Batch: "batch",
    c.OpenGateway: "open-gateway",
    c.CloseGateway: "close-gateway",
    c.Settings: "settings",
    c.DiskSpace: "disk-space",
    c.Features: "features",
    c.Directory: "directory",
    c.Tick: "tick",
}


def find_kind(entry: Entry) -> str:
    """Return the kind of an entry, one of KINDS."""
    if entry.kind is not EntryKind.BATCH:
        return entry.kind.name.lower()
    if not entry.data:
        return "time"
    return _PAYLOADS.get(type(c.decode_payload(entry.data)), "unreadable")


def decode_commands(entry: Entry) -> list[c.Command]:
    payload = c.decode_payload(entry.data) if entry.kind is EntryKind.BATCH and entry.data else None
    return payload.commands if isinstance(payload, c.Batch) else []


def format_time(time_ms: int) -> str:
    """Format log time as a date and time in UTC."""
    return datetime.fromtimestamp(time_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]


def redact(value: Any) -> Any:
    """Return the value without secrets: session tokens, and hashes of passwords and tokens."""
    if isinstance(value, msgspec.Struct):
        fields = {name: getattr(value, name) for name in value.__struct_fields__}
        redacted = {
            name: _REDACTED if name in _SECRETS and isinstance(field, bytes) else redact(field)
            for name, field in fields.items()
        }
        return msgspec.structs.replace(value, **redacted)
    return [redact(item) for item in value] if isinstance(value, list) else value


def command_name(kind: type) -> str:
    """Return the name of a command, operation or access change in JSON."""
    return _COMMAND_NAMES.get(kind) or re.sub(r"\B([A-Z])", r"_\1", kind.__name__).lower()


def _command_field(value: msgspec.Struct) -> dict[str, str]:
    """Return the `command` field, or no field if `value` is not a command."""
    is_command = isinstance(value, c.Command | operations.Operation | rights.Change)
    return {"command": command_name(type(value))} if is_command else {}


def as_builtins(value: Any) -> Any:
    """Convert a value for JSON: structs to mappings with a type, bytes to text or base64."""
    if isinstance(value, msgspec.Struct):
        fields = {key: as_builtins(getattr(value, key)) for key in value.__struct_fields__}
        name = _EARLIER_TYPES.get(type(value), type(value).__name__)
        kind = {"type": name, **_command_field(value)}
        return kind | with_aliases(fields, _ALIASES)
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"base64": msgspec.to_builtins(value)}
    if isinstance(value, (list, tuple)):
        return [as_builtins(item) for item in value]
    if isinstance(value, dict):
        return {str(key): as_builtins(item) for key, item in value.items()}
    return value


def describe(command: c.Command) -> str:
    """Return a one-line description of the command, with secrets redacted."""
    command = redact(command)
    parts = [type(command).__name__.lower()]
    for name in command.__struct_fields__:
        value = getattr(command, name)
        if name == "session":
            continue
        if name == "body":
            start = ascii(value[:_MAX_BODY_BYTES])[2:-1]
            parts.append(
                f"{len(value)} bytes '{start}{'…' if len(value) > _MAX_BODY_BYTES else ''}'"
            )
        elif value not in ("", None) and not (name == "token" and not value):
            parts.append(f"{name}={value}")
    return printable(f"{' '.join(parts)} (session {command.session})")


# -- list and verify ---------------------------------------------------------------------------


def show(fs: FileSystem, directory: str, console: Console) -> bool:
    """Print a table of the files. Return whether all files exist and are undamaged."""

    def read() -> tuple[bool, RenderableType]:
        return _build_overview(fs, directory)

    is_sound, overview = read_consistently(fs, directory, read, lambda result: result[0])
    console.print(overview, highlight=False, soft_wrap=True)
    return is_sound


def _build_overview(fs: FileSystem, directory: str) -> tuple[bool, RenderableType]:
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
    table = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0))
    for heading in ("file", "size", "entries", "first", "last", "terms", ""):
        table.add_column(
            heading,
            justify="right" if heading in ("size", "entries", "first", "last") else "left",
            no_wrap=heading != "",
        )
    is_sound = not problems
    for snapshot in find_snapshots(fs, directory, verify=False):
        is_sound = is_sound and not snapshot.problem
        table.add_row(*_snapshot_row(snapshot))
    for segment in find_segments(fs, directory, identity.first_segment):
        is_sound = is_sound and segment.is_sound
        table.add_row(*_segment_row(segment))
    if is_sound:
        problems = _find_start_problems(fs, directory)
    return is_sound and not problems, Group(
        header, table, *(Text(problem, style="red") for problem in problems)
    )


def _find_start_problems(fs: FileSystem, directory: str) -> list[str]:
    """Return a description of the damage that would prevent the node from starting, if any."""
    try:
        read_log(fs, directory)
    except CorruptionError as damage:
        return [str(damage)]
    return []


def _snapshot_row(snapshot: SnapshotFound) -> list[Text]:
    index, term = (
        (str(snapshot.meta.index), str(snapshot.meta.term))
        if snapshot.meta is not None
        else ("–", "–")
    )
    return [
        Text(part)
        for part in (f"snap/{snapshot.name}", size(snapshot.size_bytes), "state", "–", index, term)
    ] + [Text(snapshot.problem)]


def _segment_row(segment: SegmentFound) -> list[Text]:
    entries = segment.entries
    terms = sorted({entry.term for entry in entries})
    span = "–" if not terms else str(terms[0]) if len(terms) == 1 else f"{terms[0]}–{terms[-1]}"
    first, last = (str(entries[0].index), str(entries[-1].index)) if entries else ("–", "–")
    row = (f"log/{segment.name}", size(segment.size_bytes), str(len(entries)), first, last, span)
    return [Text(part) for part in row] + [
        Text(segment.problem, style="" if segment.is_sound else "red")
    ]


def verify(fs: FileSystem, directory: str, report: Print, report_problem: Print) -> bool:
    """Read all files and report each. Return whether all files exist and are undamaged."""

    def read() -> tuple[list[str], list[str]]:
        results: list[str] = []
        problems: list[str] = []
        _verify(fs, directory, results.append, problems.append)
        return results, problems

    results, problems = read_consistently(fs, directory, read, lambda result: not result[1])
    for line in results:
        report(line)
    for line in problems:
        report_problem(line)
    return not problems


def _verify(fs: FileSystem, directory: str, report: Print, report_problem: Print) -> None:
    identity, problems = find_identity(fs, directory)
    for problem in problems:
        report_problem(f"{directory}: {problem}")
    is_sound = not problems
    if identity is None:
        return
    for snapshot in find_snapshots(fs, directory, verify=True):
        if snapshot.problem:
            is_sound = False
            report_problem(snapshot.problem)
        elif snapshot.snapshot is not None:
            report(
                f"snap/{snapshot.name}: OK, {snapshot.size_bytes} bytes, "
                f"state at entry {snapshot.snapshot.index}"
            )
    for segment in find_segments(fs, directory, identity.first_segment):
        if not segment.is_sound:
            is_sound = False
            report_problem(f"{directory}/log/{segment.name}: {segment.problem}")
        else:
            note = f"; {segment.problem}" if segment.problem else ""
            report(
                f"log/{segment.name}: OK, {segment.size_bytes} bytes, "
                f"{len(segment.entries)} entries{note}"
            )
    if is_sound:
        for problem in _find_start_problems(fs, directory):
            report_problem(problem)


# -- dump --------------------------------------------------------------------------------------


class DumpedEntry(NamedTuple):
    """An entry of a segment. `tubes` contains the tubes of each command in the entry."""

    segment: str
    entry: Entry
    is_replaced: bool
    tubes: list[set[str]]


def dump(fs: FileSystem, directory: str, selection: Filter) -> Iterator[DumpedEntry]:
    """Yield the selected entries, including entries that were replaced later.

    Raises CorruptionError after the last readable entry if a file is damaged.
    """
    identity, problems = find_identity(fs, directory)
    entries: list[tuple[str, Entry]] = []
    current: list[int] = []  # positions in `entries` of the entries that were not replaced
    damage = f"{directory}: {'; '.join(problems)}" if identity is None else ""
    for segment in find_segments(
        fs, directory, identity.first_segment if identity is not None else None
    ):
        if not segment.is_sound:
            damage = damage or f"{directory}/log/{segment.name}: {segment.problem}"
        for entry in segment.entries:
            while current and entries[current[-1]][1].index >= entry.index:
                current.pop()
            current.append(len(entries))
            entries.append((segment.name, entry))
    not_replaced = set(current)
    used_tubes = _UsedTubes()
    for position, (name, entry) in enumerate(entries):
        tubes = used_tubes.find_tubes(entry)
        if selection.matches(entry, tubes):
            yield DumpedEntry(name, entry, position not in not_replaced, tubes)
    if damage:
        raise CorruptionError(damage)


def as_text(dumped: DumpedEntry, selection: Filter) -> str:
    """Return an entry as text, followed by a line for each selected command."""
    entry = dumped.entry
    header = (
        f"{entry.index:>9}  term {entry.term}  {format_time(entry.time_ms)}  {find_kind(entry)}"
    )
    if dumped.is_replaced:
        header += " (replaced later)"
    commands = [
        describe(command)
        for command, tubes in zip(decode_commands(entry), dumped.tubes, strict=True)
        if selection.matches_command(command, tubes)
    ]
    return "\n".join(
        [f"{header}{_describe_contents(entry)}", *(f"{'':>11}{line}" for line in commands)]
    )


def _describe_contents(entry: Entry) -> str:
    """Return the contents of an entry as text, except its commands."""
    if entry.kind is EntryKind.CONFIG:
        configuration = decode(entry.data)
        joint = f", joint with {configuration.outgoing}" if configuration.outgoing else ""
        learners = f", learners {configuration.learners}" if configuration.learners else ""
        return f": voters {configuration.voters}{joint}{learners}"
    payload = c.decode_payload(entry.data) if entry.kind is EntryKind.BATCH and entry.data else None
    if payload is None:
        return ""
    if isinstance(payload, c.Batch):
        return f" {payload.seq} of node {payload.node}, incarnation {payload.incarnation}"
    if isinstance(payload, c.Directory):
        return f": node {payload.node}, directory {payload.directory_id.hex()}"
    return ": " + ", ".join(
        f"{name} {getattr(payload, name)}" for name in payload.__struct_fields__
    )


def as_fields(dumped: DumpedEntry) -> dict[str, object]:
    """Return an entry as JSON fields, without secrets."""
    entry = dumped.entry
    data: object = None
    if entry.kind is EntryKind.CONFIG:
        configuration = decode(entry.data)
        data = {**as_builtins(configuration), "cluster_id": configuration.cluster_id.hex()}
    elif entry.kind is EntryKind.BATCH and entry.data:
        payload = c.decode_payload(entry.data)
        data = as_builtins(redact(payload))
        if isinstance(payload, c.Directory) and isinstance(data, dict):
            data["directory_id"] = payload.directory_id.hex()
    fields = {
        "entry": entry.index,
        "term": entry.term,
        "time_ms": entry.time_ms,
        "kind": find_kind(entry),
        "segment": dumped.segment,
        "replaced": dumped.is_replaced,
        "data": data,
    }
    return with_aliases(fields, {"entry": "index"})
