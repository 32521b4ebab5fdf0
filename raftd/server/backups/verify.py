"""Verify the checksums of all files in a data directory."""

from raftd.common.errors import CorruptionError
from raftd.server.backups.damaged_bodies import describe_damage, describe_file
from raftd.server.storage.bodies import body_path
from raftd.server.storage.filesystem import FileSystem
from raftd.server.storage.inspect import (
    find_body_files,
    find_identity,
    find_segments,
    find_snapshots,
    read_consistently,
    read_log,
)


def verify_directory(fs: FileSystem, directory: str) -> tuple[list[str], list[str]]:
    """Return a line for each undamaged file, and a line for each problem.

    The node may be running.
    """
    return read_consistently(
        fs, directory, lambda: _verify(fs, directory), lambda result: not result[1]
    )


def _verify(fs: FileSystem, directory: str) -> tuple[list[str], list[str]]:
    identity, problems = find_identity(fs, directory)
    problems = [f"{directory}: {problem}" for problem in problems]
    if identity is None:
        return [], problems
    results, meta = [], None
    for snapshot in find_snapshots(fs, directory, verify=True):
        meta = snapshot.meta
        if snapshot.problem:
            problems.append(snapshot.problem)
        elif snapshot.snapshot is not None:
            results.append(
                f"snap/{snapshot.name}: OK, {snapshot.size_bytes} bytes, "
                f"state at entry {snapshot.snapshot.index}"
            )
    damaged_files = []
    for file, is_intact in find_body_files(fs, directory, meta, verify=True):
        if is_intact:
            results.append(f"{body_path('bodies', file.number)}: OK, {file.size_bytes} bytes")
        else:
            damaged_files.append(file)
    for segment in find_segments(fs, directory, identity.first_segment):
        if not segment.is_intact:
            problems.append(f"{directory}/log/{segment.name}: {segment.problem}")
        else:
            note = f"; {segment.problem}" if segment.problem else ""
            results.append(
                f"log/{segment.name}: OK, {segment.size_bytes} bytes, "
                f"{segment.entry_count} entries{note}"
            )
    problems = problems or find_start_problems(fs, directory)
    if problems:  # the affected jobs are unknown without an intact log and snapshot
        problems += [describe_file(fs, directory, file) for file in damaged_files]
    elif damaged_files:
        problems += describe_damage(fs, directory, read_log(fs, directory), damaged_files)
    return results, problems


def find_start_problems(fs: FileSystem, directory: str) -> list[str]:
    """Return a description of the damage that the node would find at startup, if any."""
    try:
        log = read_log(fs, directory)
    except CorruptionError as damage:
        return [str(damage)]
    return [log.loss] if log.loss else log.problems
