"""`raftd log dump`: selection and formatting of log entries."""

import re
from collections.abc import Iterator
from itertools import accumulate, islice
from math import inf
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import asdict

from raftd.cli.support.times import format_log_time
from raftd.common.errors import CorruptionError
from raftd.common.limits import ENDLESS_PAUSE_MS
from raftd.common.reporting import printable
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations, users
from raftd.raft.membership import decode
from raftd.raft.messages import Configuration, Entry, EntryKind
from raftd.server.storage.filesystem import FileSystem
from raftd.server.storage.inspect import find_identity, find_segments

#: Maximum number of body bytes to display.
_MAX_BODY_BYTES = 40
#: Fields that are secrets if they contain bytes. A `token` can also be a number, which identifies a
#: reservation, or text, which is the name of a user's token.
_SECRETS = {"token", "proof", "salt", "digest"}
_REDACTED = b"[redacted]"

#: Values of `command` in JSON that differ from the class name in snake case.
_COMMAND_NAMES: dict[type, str] = {
    c.SessionRequest: "operation",
    c.ChangeSchedule: "schedule",
    c.BulkPut: "put_run",
    operations.Pause: "pause_tube",
    operations.StopReserving: "cancel",
    operations.StoreResultRecord: "set_value",
}
#: Commands that wrap an operation.
_Wrapper = c.SessionRequest | c.Replay | c.ChangeSchedule | c.Perform
#: The current tube of each session, by node, incarnation and session number.
_UsedTubes = dict[tuple[int, int, int], str]


class Filter(NamedTuple):
    """A filter for entries and their commands. None matches everything."""

    first: int = 0
    last: int | None = None
    kind: str | None = None
    job: int | None = None
    tube: str | None = None

    def matches(self, entry: Entry, commands: list[c.Command]) -> bool:
        """Return whether the entry is selected. `commands` are its selected commands."""
        if entry.index < self.first or (self.last is not None and entry.index > self.last):
            return False
        if self.kind is not None and self.kind != find_kind(entry):
            return False
        return bool(commands) or (self.job is None and self.tube is None)

    def select_commands(self, entry: Entry, used_tubes: _UsedTubes) -> Iterator[c.Command]:
        """Yield the selected commands of the entry, and record its `use` commands."""
        payload = _decode_payload(entry)
        if not isinstance(payload, c.Batch):
            return
        for command in payload.commands:
            key = (payload.node, payload.incarnation, command.session)
            if isinstance(command, c.Use):
                used_tubes[key] = command.tube
            if isinstance(command, c.Put | c.BulkPut | c.Kick):
                tubes = {getattr(command, "tube", "") or used_tubes.get(key, "default")}
            else:
                tubes = _find_tubes(command)
            if self.job in (None, *find_jobs(command)) and self.tube in (None, *tubes):
                yield command


def find_jobs(command: c.Command) -> list[int]:
    """Return the job ids that a command refers to."""
    if not isinstance(command, _Wrapper):
        return [command.id] if hasattr(command, "id") else []
    if isinstance(command.what, operations.Replay):
        return [*command.what.ids]
    if isinstance(command.what, operations.Put):
        return _find_parents([command.what])
    if isinstance(command.what, operations.DeleteAndPut):
        return [command.what.job[0], *_find_parents(command.what.puts)]
    if isinstance(command.what, operations.Checkpoint):
        return [command.what.job[0]]
    if isinstance(command.what, operations.Signal):
        return [command.what.id]
    if not isinstance(command.what, operations.JobsOperation):
        return []
    return [job if isinstance(job, int) else job[0] for job in command.what.jobs]


def _find_parents(puts: list[operations.Put]) -> list[int]:
    return [put.parent for put in puts if put.parent]


def _find_tubes(command: c.Command | operations.Operation) -> set[str]:
    """Return the tube names that a command refers to."""
    if isinstance(command, _Wrapper):
        return _find_tubes(command.what)
    match command:
        case operations.Put() | operations.Reserve() | operations.Subscribe():
            return set(command.tubes)
        case operations.DeleteAndPut(puts=puts):
            return {put.tube for put in puts}
        case operations.Checkpoint(child=child) if child is not None:
            return {child.tube}
        case operations.Replay(which=selection, to=to):
            return {selection.tube, selection.origin, to} - {""}
        case operations.SetSchedule(plan=plan) if plan is not None:
            return {plan.tube}
        case operations.SetPolicies(changes=changes) | c.SetPolicies(changes=changes):
            return {change.tube for change in changes}
    return {command.tube} if hasattr(command, "tube") else set()


_PAYLOADS: dict[type, str] = {
    c.Batch: "batch",
    c.OpenGateway: "open-gateway",
    c.CloseGateway: "close-gateway",
    c.Reachability: "reachability",
    c.Settings: "settings",
    c.DiskSpace: "disk-space",
    c.Features: "features",
    c.Directory: "directory",
    c.Tick: "tick",
    c.LowMemory: "low-memory",
    c.MemoryLimit: "memory-limit",
    c.DiskLimit: "disk-limit",
    c.Evict: "evict",
}
KINDS = ("noop", "config", "time", *_PAYLOADS.values(), "unreadable")


def find_kind(entry: Entry) -> str:
    """Return the kind of an entry, one of KINDS."""
    if entry.kind is not EntryKind.BATCH:
        return entry.kind.name.lower()
    if not entry.data:
        return "time"
    return _PAYLOADS.get(type(c.decode_payload(entry.data)), "unreadable")


def _decode_payload(entry: Entry) -> c.Payload | None:
    return c.decode_payload(entry.data) if entry.kind is EntryKind.BATCH else None


def decode_commands(entry: Entry) -> list[c.Command]:
    payload = _decode_payload(entry)
    return payload.commands if isinstance(payload, c.Batch) else []


def redact(value: Any) -> Any:
    """Return `value` with session tokens, password hashes and token hashes redacted."""
    if isinstance(value, msgspec.Struct):
        redacted = {
            name: _REDACTED if name in _SECRETS and isinstance(field, bytes) else redact(field)
            for name, field in asdict(value).items()
        }
        return msgspec.structs.replace(value, **redacted)
    return [redact(item) for item in value] if isinstance(value, list) else value


def command_name(kind: type) -> str:
    """Return the JSON name of a command, operation or access change."""
    return _COMMAND_NAMES.get(kind) or re.sub(r"\B([A-Z])", r"_\1", kind.__name__).lower()


def as_builtins(value: Any) -> Any:
    """Convert a value for JSON: structs to mappings, bytes to text or base64."""
    if isinstance(value, msgspec.Struct):
        fields = as_builtins(asdict(value))
        if isinstance(value, c.Command | operations.Operation | users.Change):
            return {"command": command_name(type(value)), **fields}
        return fields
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
    for name, value in asdict(command).items():
        if name == "session":
            continue
        if name == "body":
            start = ascii(value[:_MAX_BODY_BYTES])[2:-1]
            parts.append(
                f"{len(value)} bytes '{start}{'…' if len(value) > _MAX_BODY_BYTES else ''}'"
            )
        elif value not in ("", None) and not (name == "token" and not value):
            parts.append(f"{name}={value}")
    if getattr(getattr(command, "what", command), "pause_ms", 0) == ENDLESS_PAUSE_MS:
        parts.append("until resumed")
    return printable(f"{' '.join(parts)} (session {command.session})")


class DumpedEntry(NamedTuple):
    """An entry of a segment, with its selected commands."""

    segment: str
    entry: Entry
    is_replaced: bool
    commands: list[c.Command]


def dump(fs: FileSystem, directory: str, selection: Filter) -> Iterator[DumpedEntry]:
    """Yield the selected entries, including entries that were replaced later.

    Raises CorruptionError after the last readable entry if a file is damaged.
    """
    identity, problems = find_identity(fs, directory)
    damage = f"{directory}: {'; '.join(problems)}" if identity is None else ""
    first_number = identity.first_segment if identity is not None else None
    segments = list(find_segments(fs, directory, first_number))
    # For each range, the lowest index in all later ranges. The last element belongs to the first
    # range.
    firsts = [entry_range.first for segment in segments for entry_range in segment.ranges]
    replaced_from = list(accumulate(firsts[:0:-1], min, initial=inf))
    used_tubes: _UsedTubes = {}
    for segment in segments:
        if not segment.is_intact:
            damage = damage or f"{directory}/log/{segment.name}: {segment.problem}"
        entries = segment.read_entries(fs, directory)
        for entry_range in segment.ranges:
            first_replaced = replaced_from.pop()
            for entry in islice(entries, entry_range.last - entry_range.first + 1):
                commands = list(selection.select_commands(entry, used_tubes))
                if selection.matches(entry, commands):
                    yield DumpedEntry(segment.name, entry, entry.index >= first_replaced, commands)
    if damage:
        raise CorruptionError(damage)


def as_text(dumped: DumpedEntry) -> str:
    """Return an entry as text, followed by a line for each selected command."""
    entry = dumped.entry
    header = (
        f"{entry.index:>9}  term {entry.term}  {format_log_time(entry.time_ms)}  {find_kind(entry)}"
    )
    if dumped.is_replaced:
        header += " (replaced later)"
    commands = (f"{'':>11}{describe(command)}" for command in dumped.commands)
    return "\n".join([f"{header}{_describe_contents(entry)}", *commands])


def _describe_contents(entry: Entry) -> str:
    """Return the contents of an entry as text, excluding its commands."""
    if entry.kind is EntryKind.CONFIG:
        configuration = decode(entry.data)
        joint = f", joint with {configuration.outgoing}" if configuration.outgoing else ""
        learners = f", learners {configuration.learners}" if configuration.learners else ""
        return f": voters {configuration.voters}{joint}{learners}"
    payload = _decode_payload(entry)
    if payload is None:
        return ""
    if isinstance(payload, c.Batch):
        return f" {payload.seq} of node {payload.node}, incarnation {payload.incarnation}"
    if isinstance(payload, c.Directory):
        return f": node {payload.node}, directory {payload.directory_id.hex()}"
    return ": " + ", ".join(f"{name} {value}" for name, value in asdict(payload).items())


def as_fields(dumped: DumpedEntry) -> dict[str, object]:
    """Return an entry as JSON fields, without secrets."""
    entry = dumped.entry
    contents = decode(entry.data) if entry.kind is EntryKind.CONFIG else _decode_payload(entry)
    data = as_builtins(redact(contents))
    if isinstance(contents, Configuration):
        data["cluster_id"] = contents.cluster_id.hex()
    elif isinstance(contents, c.Directory):
        data["directory_id"] = contents.directory_id.hex()
    return {
        "entry": entry.index,
        "term": entry.term,
        "time_ms": entry.time_ms,
        "kind": find_kind(entry),
        "segment": dumped.segment,
        "replaced": dumped.is_replaced,
        "data": data,
    }
