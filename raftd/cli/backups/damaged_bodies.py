"""The jobs that are affected by a damaged body file."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import groupby

from raftd.cli.backups.log_replay import discard_bodies, replay
from raftd.jobs.machine import StateMachine
from raftd.jobs.model import Job, StoredBody
from raftd.node.bodies.reader import is_content
from raftd.storage.bodies import BodyFile, body_path, is_present
from raftd.storage.filesystem import FileSystem
from raftd.storage.inspect import StoredLog


def read_bodies(
    fs: FileSystem, directory: str, machine: StateMachine, number: int
) -> Iterator[tuple[Job, bytes | None]]:
    """Yield each job that uses a file in `directory`, with its body, or None if it is damaged."""
    use = machine.bodies.files.get(number)
    loaded: dict[int, bytes | None] = {}  # by offset, so that copies of a job share their body
    for id in use.ids if use is not None else ():
        job = machine.jobs.get(id)
        if job is not None and isinstance(body := job.body, StoredBody) and body.file == number:
            if body.offset not in loaded:
                loaded[body.offset] = _read_body(fs, directory, body)
            yield job, loaded[body.offset]


def _read_body(fs: FileSystem, directory: str, body: StoredBody) -> bytes | None:
    try:
        data = fs.read_at(body_path(directory, body.file), body.offset, body.size_bytes)
    except PermissionError:  # the body is not lost
        raise
    except OSError:
        return None
    return data if is_content(data, body) else None


def describe_jobs(ids: Collection[int]) -> str:
    """Return text such as "job 4" or "jobs 4, 7-20"."""
    ranges = []
    for _, group in groupby(enumerate(sorted(ids)), lambda pair: pair[1] - pair[0]):
        first, *rest = (id for _, id in group)
        ranges.append(f"{first}-{rest[-1]}" if rest else str(first))
    return f"{'job' if len(ids) == 1 else 'jobs'} {', '.join(ranges)}"


def describe_damage(
    fs: FileSystem, directory: str, log: StoredLog, files: Collection[BodyFile]
) -> Iterator[str]:
    """Yield a line for each of the damaged `files` of a data directory, and then the remedy."""
    if not files:
        return
    machine, bodies = StateMachine(), f"{directory}/bodies"
    replay(fs, directory, log, machine, discard_bodies)
    for file in files:
        found = read_bodies(fs, bodies, machine, file.number)
        ids = {job.id for job, body in found if body is None}
        effect = f"this affects {describe_jobs(ids)}" if ids else "no job is affected"
        yield f"{describe_file(fs, directory, file)}; {effect}"
    if all(is_present(fs, bodies, file) for file in files):
        remedy = "a running node replaces a damaged body with the copy of another node"
    else:
        remedy = "this node cannot start: replace it"
    yield (
        f"{remedy}. If no other node is left, restore a backup, or run "
        "`raftd recover --new-cluster`, with --drop-damaged-jobs if a job is affected"
    )


def describe_file(fs: FileSystem, directory: str, file: BodyFile) -> str:
    """Return the path and the problem of a damaged body file of a data directory."""
    path = body_path(f"{directory}/bodies", file.number)
    return f"{path} is {'damaged' if fs.exists(path) else 'missing'}"
