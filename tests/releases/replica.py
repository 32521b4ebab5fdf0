"""A state machine of any version in a subprocess, which runs this file with that version's code."""

import os
import pickle
import subprocess
import sys
from contextlib import suppress
from importlib import import_module
from itertools import product
from pathlib import Path
from typing import Any

import msgspec

#: The index, log time and data of an entry.
Entry = tuple[int, int, bytes]
Snapshot = list[bytes]

#: The modules that have the state machine and its snapshots in one of the versions.
_PACKAGES = ("raftd.jobs", "raftd.server.jobs")
_MODULES = ("machine", "snapshot.read", "snapshot.write", "snapshot", "dump")


class Replica:
    """The state machine of the package in the directory `source`."""

    def __init__(self, source: Path) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-P", __file__],
            env={**os.environ, "PYTHONPATH": str(source)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def run(
        self, snapshot: Snapshot, parts: list[list[Entry]], step_limits: tuple[int, ...] = ()
    ) -> list[tuple[list[Any], Snapshot]]:
        """Load a snapshot unless it is empty, and apply the entries of all parts.

        Return the effects of each part's entries, and the snapshot after that part. `step_limits`
        replace the first fields of `Costs`.
        """
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        pickle.dump((snapshot, parts, step_limits), self._process.stdin)
        self._process.stdin.flush()
        results: list[tuple[list[Any], Snapshot]] = pickle.load(self._process.stdout)
        return results

    def close(self) -> None:
        self._process.communicate()


def _find(name: str) -> Any:
    for package, module in product(_PACKAGES, _MODULES):
        with suppress(ModuleNotFoundError, AttributeError):
            return getattr(import_module(f"{package}.{module}"), name)
    raise LookupError(name)


def _create_machine(snapshot: Snapshot, step_limits: tuple[int, ...]) -> Any:
    machine = _find("StateMachine")()
    if snapshot:
        machine = _find("load")(snapshot)
    if step_limits and (costs := getattr(machine, "_costs_since_level_2", None)):
        changes = dict(zip(costs.__struct_fields__, step_limits, strict=False))
        machine._costs_since_level_2 = msgspec.structs.replace(costs, **changes)
    return machine


def _apply(machine: Any, entry: Entry) -> list[Any]:
    replies, notified_nodes, gaps = msgspec.structs.astuple(machine.apply(*entry))
    return [_to_plain(replies), sorted(notified_nodes), sorted(gaps)]


def _to_plain(value: Any) -> Any:
    """Convert structs to dictionaries by position, because their names differ between versions."""
    if isinstance(value, msgspec.Struct):
        fields = (value.__struct_config__.tag, *msgspec.structs.astuple(value))
        return dict(enumerate(map(_to_plain, fields)))
    if isinstance(value, list | tuple):
        return list(map(_to_plain, value))
    return msgspec.to_builtins(value)


def _serve() -> None:
    dump = _find("dump")
    while sys.stdin.buffer.peek():  # type: ignore[union-attr]
        snapshot, parts, step_limits = pickle.load(sys.stdin.buffer)
        machine = _create_machine(snapshot, step_limits)
        results = [
            ([_apply(machine, entry) for entry in part], list(dump(machine))) for part in parts
        ]
        pickle.dump(results, sys.stdout.buffer)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    _serve()
