"""The jobs that are affected by a damaged body file."""

from collections.abc import Callable, Collection, Iterator

from raftd.common.reporting import describe_jobs
from raftd.server.backups.log_replay import discard_bodies, replay
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job, StoredBody
from raftd.server.node.bodies.reader import is_content
from raftd.server.storage.bodies import BodyFile, body_path
from raftd.server.storage.filesystem import FileSystem
from raftd.server.storage.inspect import StoredLog


def read_bodies(
    machine: StateMachine, number: int, read: Callable[[int, StoredBody], bytes | None]
) -> Iterator[tuple[Job, bytes | None]]:
    """Yield each job that uses a body file, with its body, or None if it is damaged.

    `read` returns the body of a job id, or None. It is called in the order of the file.
    """
    use = machine.bodies.files.get(number)
    jobs = (machine.jobs.get(id) for id in (use.ids if use is not None else ()))
    bodies = {
        job.id: job.body
        for job in jobs
        if job is not None and isinstance(job.body, StoredBody) and job.body.file == number
    }
    loaded: dict[int, bytes | None] = {}  # by offset, so that copies of a job share their body
    for id, body in sorted(bodies.items(), key=lambda item: item[1].offset):
        loaded[body.offset] = loaded.get(body.offset) or read(id, body)
    for id, body in bodies.items():
        yield machine.jobs[id], loaded[body.offset]


def read_body(fs: FileSystem, directory: str, body: StoredBody) -> bytes | None:
    """Return a body from its file in `directory`, or None if it is damaged."""
    try:
        data = fs.read_at(body_path(directory, body.file), body.offset, body.size_bytes)
    except PermissionError:  # the body is not lost
        raise
    except OSError:
        return None
    return data if is_content(data, body) else None


def describe_damage(
    fs: FileSystem, directory: str, log: StoredLog, files: Collection[BodyFile]
) -> Iterator[str]:
    """Yield a line for each of the damaged `files` of a data directory, and then the remedy."""
    if not files:
        return
    machine, bodies = StateMachine(), f"{directory}/bodies"
    replay(fs, directory, log, machine, discard_bodies)
    for file in files:
        found = read_bodies(machine, file.number, lambda id, body: read_body(fs, bodies, body))
        ids = {job.id for job, body in found if body is None}
        effect = f"this affects {describe_jobs(ids)}" if ids else "no job is affected"
        yield f"{describe_file(fs, directory, file)}; {effect}"
    yield (
        "start the node if it is stopped, and run `raftd scrub` to replace the damaged bodies with "
        "the copies of other nodes. If no node has a copy, give up the affected jobs, and put "
        "them again (see `raftd docs repairs a job`)"
    )


def describe_file(fs: FileSystem, directory: str, file: BodyFile) -> str:
    """Return the path and the problem of a damaged body file of a data directory."""
    path = body_path(f"{directory}/bodies", file.number)
    return f"{path} is {'damaged' if fs.exists(path) else 'missing'}"
