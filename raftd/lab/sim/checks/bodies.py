"""Checks on the durability of body files and the content of loaded bodies (I43, I44, I54, I60)."""

from collections.abc import Callable, Iterable
from typing import Any
from zlib import crc32

import msgspec
from msgspec.structs import force_setattr

from raftd.lab.sim.checks.records import RunRecord, require
from raftd.lab.sim.environment.disk import MemoryFileSystem
from raftd.lab.sim.environment.process import Process
from raftd.protocol.schema.commands import SetAside
from raftd.protocol.schema.replies import Reply
from raftd.raft.messages import Snapshot
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job, StoredBody
from raftd.server.jobs.state import AddressedReply
from raftd.server.node.bodies.file_rewrite import find_stored_jobs
from raftd.server.node.bodies.held_replies import find_jobs_without_body
from raftd.server.node.bodies.reader import OnBody
from raftd.server.node.gateway.ordered_channel import OrderedChannel
from raftd.server.storage.bodies import BodyFile, body_path
from raftd.server.storage.inspect import find_snapshots
from raftd.server.storage.snapshots import Meta


def watch_moves(run: RunRecord, machine: StateMachine) -> None:
    """Record the content of each body that is moved to a file, and check it when it moves back."""
    move = machine.bodies.move

    def checked(job: Job, body: bytes | StoredBody) -> None:
        content = run.find_body(job.body)
        if isinstance(body, StoredBody):
            run.stored_bodies.setdefault((body.file, body.offset), content)
        require(run.find_body(body) == content, "I44", f"the body of job {job.id} has changed")
        move(job, body)

    # Patch the instance, so that production code needs no hooks for the simulator.
    machine.bodies.move = checked  # type: ignore[method-assign]


def encode_reply(run: RunRecord, reply: AddressedReply) -> bytes:
    """Encode a reply with the content of its stored bodies."""
    jobs = [(job, job.body) for job in find_jobs_without_body(reply[2])]
    for job, body in jobs:
        force_setattr(job, "body", run.find_body(body))
    encoded = msgspec.msgpack.encode(reply)
    for job, body in jobs:
        force_setattr(job, "body", body)
    return encoded


def watch_bodies(run: RunRecord, process: Process) -> None:
    """Check each body that the process loads, and its files after each change of its snapshots."""
    node, copies, snapshots = process.node_id, process.node.body_copies, process.store.snapshots
    load, add, remove_older = copies.load, snapshots.add, snapshots.remove_older
    give_up = process.store.bodies.give_up

    def checked_load(id: int, body: StoredBody, done: OnBody) -> None:
        def loaded(data: bytes | None) -> None:
            is_damaged = body.file in run.damaged_files
            require(
                is_damaged or body.file not in process.store.bodies.damaged,
                "I43",
                f"node {node} cannot read the body of job {id} although no damage was injected",
            )
            require(
                data == run.find_body(body) or (data is None and is_damaged),
                "I44",
                f"node {node} loaded a wrong body for job {id}",
            )
            source = "unavailable" if data is None else "damaged file" if is_damaged else "read"
            process.world.count_event(f"(stored body: {source})")
            done(data)

        load(id, body, loaded)

    def checked_add(snapshot: Snapshot, meta: Meta) -> None:
        _check_files(run, node, run.disks[node].after_power_loss(), meta.body_files)
        add(snapshot, meta)

    def checked_remove(in_use: Any, files_in_use: Any, done: Callable[[], None]) -> None:
        def removed() -> None:
            disk = run.disks[node]
            # The cache shows removals, whether or not they would survive a power failure.
            for found in find_snapshots(disk, process.store.directory, verify=False):
                _check_files(run, node, disk, found.meta.body_files if found.meta else ())
            for number in process.node.machine.bodies.files:
                require(
                    number in run.damaged_files
                    or disk.exists(body_path(process.store.bodies.directory, number)),
                    "I43",
                    f"node {node} removed a file that contains the body of a job",
                )
            done()

        remove_older(in_use, files_in_use, removed)

    def checked_give_up(numbers: list[int]) -> None:
        last_index = process.node.raft.reachable_index
        require(
            run.committed.last_index > last_index,
            "I56",
            f"node {node} gave up body files although no entry was committed without it",
        )
        _check_leader_has_copies(run, process, numbers)
        run.damaged_files.update(numbers)
        process.world.count_event("(body files given up for a snapshot)")
        give_up(numbers)

    # Patch the instances, as in `watch_moves`.
    process.store.bodies.give_up = checked_give_up  # type: ignore[method-assign]
    copies.load = checked_load  # type: ignore[method-assign]
    snapshots.add = checked_add  # type: ignore[method-assign]
    snapshots.remove_older = checked_remove  # type: ignore[method-assign]
    _record_withheld_jobs(run, process)


def _check_leader_has_copies(run: RunRecord, process: Process, numbers: list[int]) -> None:
    """Check that the leader has an intact copy of each job in the files that a node gives up."""
    leader = next((p for p in run.processes if p.node_id == process.node.raft.leader), None)
    if leader is None or run.is_check_outdated:
        return
    for number in numbers:
        for job, body in find_stored_jobs(process.node.machine, number):
            copy = leader.node.machine.jobs.get(job.id)
            require(
                copy is None
                or run.find_body(copy.body) != run.find_body(body)
                or has_intact_copy(run, leader, copy)
                or not has_intact_copy(run, process, job),
                "I60",
                f"node {process.node_id} gave up job {job.id}, whose copy on the leader is damaged",
            )


def _record_withheld_jobs(run: RunRecord, process: Process) -> None:
    """Record the replies that the node changes, which the check of calls cannot see in the log."""
    gateway, last_tokens = process.node.gateway, {}
    submit_own, open_session = gateway.submit_own, gateway.open_session

    def recorded_submit(command: Any) -> None:
        if isinstance(command, SetAside):
            run.withheld[process.node_id, command.token] = False
            last_tokens[command.session] = command.token
            process.world.count_event("(job set aside)")
        submit_own(command)

    def recorded_open(on_lost: Callable[[], None]) -> OrderedChannel:
        channel = open_session(on_lost)
        repeat_reserve = channel.repeat_reserve

        def recorded_repeat(reply: Reply) -> Reply | None:
            replacement = repeat_reserve(reply)
            if replacement is None:  # the reserve is the channel's last command
                run.withheld[process.node_id, last_tokens[channel.number]] = True
            return replacement

        channel.repeat_reserve = recorded_repeat  # type: ignore[method-assign]
        return channel

    # Patch the instances, as in `watch_moves`.
    gateway.submit_own = recorded_submit  # type: ignore[method-assign]
    gateway.open_session = recorded_open  # type: ignore[method-assign]


def has_intact_copy(run: RunRecord, process: Process, job: Job) -> bool:
    """Return whether the body of `job`, which is in a state of this process, is undamaged."""
    if not isinstance(body := job.body, StoredBody):
        return True
    file = run.disks[process.node_id].files.get(
        body_path(process.store.bodies.directory, body.file)
    )
    data = file.cached[body.offset : body.offset + body.size_bytes] if file is not None else b""
    return data.ljust(body.size_bytes, b"\0") == run.find_body(body)


def check_copies_kept(run: RunRecord, process: Process, machine: StateMachine) -> None:
    """Check that `machine`, from a leader's snapshot, does not replace a body by a damaged copy."""
    old_jobs, damaged = process.node.machine.jobs, process.store.bodies.damaged
    for job in machine.jobs.values() if damaged else ():
        old = old_jobs.get(job.id)
        if old is None or not isinstance(job.body, StoredBody) or job.body.file not in damaged:
            continue
        require(
            run.find_body(old.body) != run.find_body(job.body)
            or (isinstance(old.body, StoredBody) and old.body.file in damaged),
            "I54",
            f"node {process.node_id} gave up its copy of job {job.id} for a damaged file",
        )


def _has_content(disk: MemoryFileSystem, path: str, file: BodyFile) -> bool:
    image = disk.files.get(path)
    return image is not None and (len(image.cached), crc32(image.cached)) == (
        file.size_bytes,
        file.crc,
    )


def _check_files(
    run: RunRecord, node: int, disk: MemoryFileSystem, files: Iterable[BodyFile]
) -> None:
    for file in files:
        path = body_path(f"data/{node}/bodies", file.number)
        require(
            file.number in run.damaged_files or _has_content(disk, path, file),
            "I43",
            f"node {node} has a snapshot whose body file is missing or not durable",
        )
