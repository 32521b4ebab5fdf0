"""Checks on state machines: applied entries, snapshots and agreement with the model."""

from collections import Counter
from collections.abc import Callable
from zlib import crc32

import msgspec

from raftd.lab.sim.checks.access import check_access
from raftd.lab.sim.checks.bodies import check_copies_kept, encode_reply, watch_moves
from raftd.lab.sim.checks.compare import Description, describe_machine, describe_model, difference
from raftd.lab.sim.checks.comparison import check_directory_kept
from raftd.lab.sim.checks.limits import check_memory
from raftd.lab.sim.checks.logs import init_from_snapshot
from raftd.lab.sim.checks.records import (
    RunRecord,
    Violation,
    require,
)
from raftd.lab.sim.checks.steps import check_step
from raftd.lab.sim.checks.workers.checkpoints import CheckpointCheck
from raftd.lab.sim.checks.workers.failures import watch_failures
from raftd.lab.sim.checks.workers.silence import watch_silence
from raftd.lab.sim.checks.workers.stop_time import watch_stop_times
from raftd.lab.sim.checks.workers.successions import SuccessionCheck
from raftd.lab.sim.environment.disk import Disk
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.model.queue import Model
from raftd.lab.sim.model.sessions import PUSHED, REQUEST_REPLY
from raftd.lab.sim.model.sizes import count_error_bytes
from raftd.protocol.schema import operations
from raftd.protocol.schema.commands import (
    Batch,
    Payload,
    Put,
    PutMany,
    PutUnique,
    SessionRequest,
    decode_payload,
)
from raftd.raft.messages import (
    Configuration,
    Snapshot,
)
from raftd.raft.ready import Base
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.capacity.sizes import text_bytes
from raftd.server.jobs.containers.schedule_table import plan_bytes
from raftd.server.jobs.machine import Effects, StateMachine
from raftd.server.jobs.snapshot.read import load
from raftd.server.storage.bodies import BodyFile
from raftd.server.storage.snapshots import SnapshotReader

#: An entry can overrun its budget by one operation, which costs at most this many commands and tube
#: visits.
_MAX_OPERATION_COMMANDS = 4
_MAX_OPERATION_TUBES = 4 * 12


def watch_apply(run: RunRecord, process: Process) -> None:
    """Check the order, cost and replies of each entry that the process applies."""
    machine = process.node.machine
    watch_silence(machine)
    watch_stop_times(machine)
    apply: Callable[[int, int, bytes], Effects] = machine.apply
    record = run.processes[process]
    watch_moves(run, machine)
    watch_failures(machine)
    checkpoints, successions = CheckpointCheck(machine), SuccessionCheck(machine)

    def checked(index: int, time_ms: int, data: bytes) -> Effects:
        check_step(run, process)
        require(
            index == record.applied_index + 1,
            "I6",
            f"node {process.node_id} applied entry {index} after entry {record.applied_index}",
        )
        require(
            index <= run.committed.last_index
            and record.prefix_hashes[index] == run.committed_hashes[index]
            and time_ms == run.committed[index].time_ms
            and data in (b"", run.committed[index].data),
            "I6",
            f"node {process.node_id} applied an uncommitted version of entry {index}",
        )
        require(
            not process.store.identity.diverged_index >= index - 1 > 0,
            "I58",
            f"node {process.node_id} applied entry {index} to a diverged state",
        )
        record.applied_index = index
        units, stored_bytes = machine.work_units, machine.usage.stored_bytes
        effects = apply(index, time_ms, data)
        units = machine.work_units - units
        max_units = (
            run.costs.entry
            + _MAX_OPERATION_COMMANDS * run.costs.command
            + _MAX_OPERATION_TUBES * run.costs.tube
        )
        if units > run.costs.entry:
            extra_units = _units_beyond_budget(run, decode_payload(data) if data else None)
            record.allowed_extra_units += extra_units
            max_units += extra_units
        if record.is_altered:
            return effects
        checkpoints.entry_applied(data)
        successions.entry_applied(data)
        check_memory(machine, stored_bytes, data)
        check_access(run, machine, effects, process.node_id)
        require(
            machine.level < 2 or units <= max_units,
            "cost",
            f"entry {index} exceeded the work limit on node {process.node_id}: {units} units",
        )
        expected_units = run.expected_units[index]
        require(
            units == expected_units,
            "cost",
            f"entry {index} took {units} units on node {process.node_id}, not {expected_units}",
        )
        replies = [encode_reply(run, reply) for reply in effects.replies]
        expected = run.expected_replies[index]
        if replies != expected:
            expected = [one for one in expected if not _is_omitted(one, process.node_id, effects)]
        if replies != expected:
            actual = [msgspec.msgpack.decode(reply) for reply in replies]
            wanted = [msgspec.msgpack.decode(reply) for reply in expected]
            raise Violation(
                f"I20: the replies to entry {index} on node {process.node_id} are {actual}, "
                f"not {wanted}"
            )
        return effects

    # Patch the instance, so that production code needs no hooks for the simulator.
    machine.apply = checked  # type: ignore[method-assign]


def _is_omitted(encoded: bytes, node: int, effects: Effects) -> bool:
    """Return whether an expected reply is a job that another node pushes, after it is notified."""
    owner, _, reply = msgspec.msgpack.decode(encoded)
    is_push = reply[0] == REQUEST_REPLY and reply[2][0] == PUSHED
    return is_push and owner != node and owner in effects.notified_nodes


def _units_beyond_budget(run: RunRecord, payload: Payload | None) -> int:
    """Return the number of work units by which an entry may exceed its budget.

    An expensive request gets a batch to itself and may exceed the budget. In addition, each put
    into a full tube can evict a job, which can in turn evict one from the dead letter tube.
    """
    if not isinstance(payload, Batch):
        return 0
    requested = [
        command.what for command in payload.commands if isinstance(command, SessionRequest)
    ]
    request_units = (
        run.costs.operation_cost(requested[0])
        if len(payload.commands) == len(requested) == 1
        else 0
    )
    finishes = [step for step in requested if isinstance(step, operations.DeleteAndPut)]
    requested += [put for step in finishes for put in step.puts]
    requested += [
        step.child for step in requested if isinstance(step, operations.Checkpoint) and step.child
    ]
    puts = sum(isinstance(command, Put | PutUnique) for command in payload.commands)
    puts += sum(
        len(command.jobs) * (1 + len(getattr(command, "copy_to", ())))
        for command in [*payload.commands, *requested]
        if isinstance(command, PutMany | operations.Put)
    )
    return request_units + 2 * puts * run.costs.eviction


def watch_snapshots(run: RunRecord, process: Process) -> None:
    """Check each snapshot that the process takes or installs (I11, I12, R29)."""
    compaction, raft = process.node.compaction, process.node.raft
    node, record = process.node_id, run.processes[process]
    take, replace, installed = compaction.take, compaction.replace_state, raft.installed

    def checked_take(machine: StateMachine, is_due: bool, body_files: tuple[BodyFile, ...]) -> None:
        digest = machine.digest()
        if record.is_altered:
            run.altered_digests.add(digest)
        require(
            record.is_altered or run.digests.setdefault(machine.applied_index, digest) == digest,
            "I12",
            f"node {node} took a snapshot that does not match the expected state",
        )
        process.world.count_event("(snapshot written)")
        take(machine, is_due, body_files)

    def checked_installed(snapshot: Snapshot, base: Base, configuration: Configuration) -> None:
        kept = record.prefix_hashes.get(base.index) == run.committed_hashes.get(base.index)
        if raft.diverged_index:
            check_directory_kept(run, process)
        if raft.diverged_index and kept:
            last_index, record.applied_index = raft.log.last_index, base.index
            installed(snapshot, base, configuration)
            require(raft.log.last_index == last_index, "I58", f"node {node} discarded its log")
            return
        require(
            base.index > record.commit_index,
            "R29",
            f"node {node} installed a snapshot at index {base.index}, "
            f"but its commit index is already {record.commit_index}",
        )
        require(
            not kept,
            "R29",
            f"node {node} discarded a log that matches the snapshot at index {base.index}",
        )
        installed(snapshot, base, configuration)
        init_from_snapshot(run, record, node, base)
        run.nodes[node].durable = record.list_entry_ids()
        run.nodes[node].acknowledged_index = base.index
        process.world.count_event("(snapshot of the leader installed)")

    def checked_replace(machine: StateMachine) -> None:
        check_copies_kept(run, process, machine)
        replace(machine)
        record.is_altered = False
        watch_apply(run, process)
        check_restored_state(run, process)

    # Patch the instance, so that production code needs no hooks for the simulator.
    compaction.take = checked_take  # type: ignore[method-assign]
    compaction.replace_state = checked_replace
    raft.installed = checked_installed  # type: ignore[method-assign]


def check_restored_state(run: RunRecord, process: Process) -> None:
    """Check that a loaded snapshot matches the state from which it was taken (I11)."""
    machine = process.node.machine
    digest = run.digests.get(machine.applied_index)
    require(
        machine.digest() == digest,
        "I11",
        f"node {process.node_id} restored an incorrect state at entry {machine.applied_index}",
    )


def check_backup(run: RunRecord, index: int, data: bytes) -> None:
    """Check that a backup is complete and contains the state at its index (I11)."""
    disk = Disk(512)
    disk.open("backup").write(0, data)
    reader = SnapshotReader(disk, "backup")
    machine = load(reader.pieces(), max(process.node.config.level for process in run.processes))
    known = run.digests.get(index)
    is_valid = reader.meta.index == machine.applied_index == index and known in (
        None,
        machine.digest(),
    )
    require(is_valid, "I11", f"a backup of entry {index} contains an incorrect state")
    offset = len(data) - reader.meta.body_bytes
    for file in reader.meta.body_files:
        is_intact = crc32(data[offset : offset + file.size_bytes]) == file.crc
        require(
            is_intact or file.number in run.damaged_files,
            "I44",
            f"a backup of entry {index} contains a wrong body file",
        )
        offset += file.size_bytes


def compare_states(run: RunRecord) -> None:
    """Check that nodes with the same applied index have the same state (I12).

    Nodes that have applied all committed entries must also match the model (I17 to I24).
    """
    digests: dict[int, tuple[str, int]] = {}
    model: list[Description] = []
    for process in run.processes:
        if not process.alive or run.processes[process].is_altered:
            continue
        machine = process.node.machine
        digest = machine.digest()
        other = digests.setdefault(machine.applied_index, (digest, process.node_id))
        require(
            other[0] == digest,
            "I12",
            f"nodes {other[1]} and {process.node_id} have different states "
            f"at entry {machine.applied_index}",
        )
        _check_memory_counts(machine, process.node_id)
        if machine.applied_index == run.committed.last_index:
            _check_departures(run.model, machine, process.node_id)
            model = model or describe_model(run.model)
            _compare_with_model(run, machine, model, process.node_id)
    _compare_job_events(
        run,
    )


def _check_memory_counts(machine: StateMachine, node: int) -> None:
    """Check that the running totals in the memory estimate equal a recount (I42)."""
    policies, keys, schedules = machine.policies, machine.keys, machine.schedules
    records, users = policies.policy_records.values(), machine.access.users.values()
    groups = [tube.groups for tube in machine.tubes.values() if tube.groups is not None]
    errors, side_tables = machine.clients.errors, machine.side_tables
    rows = [table.measure(row) for table in side_tables.all for row in table.values()]
    totals = {
        "errors": (errors.size_bytes, count_error_bytes(dict(errors))),
        "unique keys": (
            policies.unique_key_bytes,
            sum(text_bytes(record.unique) for record in records),
        ),
        "idempotency keys": (
            keys.bytes,
            sum(
                sizes.IDEMPOTENCY_KEY
                + text_bytes(key)
                + len(used.fingerprint)
                + sizes.of_lineage(used.lineage)
                for key, used in keys.used.items()
            ),
        ),
        "results": (
            policies.finished.bytes,
            sum(len(job.result) for job in policies.finished.jobs.values()),
        ),
        "schedules": (
            schedules.body_bytes,
            sum(plan_bytes(schedule.plan) for schedule in schedules.by_name.values()),
        ),
        "side tables": (side_tables.totals.size_bytes, sum(size for size, _ in rows)),
        "side tables of puts": (side_tables.totals.put_bytes, sum(size for _, size in rows)),
        "groups": (
            machine.workflows.group_count + machine.workflows.group_name_bytes,
            sum(1 + text_bytes(name) for table in groups for name in table.by_name),
        ),
        "children": (
            machine.workflows.child_count,
            sum(len(parent.children) for parent in machine.workflows.parents.values()),
        ),
        "grants and tokens": (
            machine.access.grants_and_tokens,
            sum(len(user.grants) + len(user.tokens) for user in users),
        ),
    }
    for name, (total, recount) in totals.items():
        require(total == recount, "I42", f"node {node} counts {total} for {name}, not {recount}")


def _check_departures(model: Model, machine: StateMachine, node: int) -> None:
    """Check that each job is in the queue, or has been counted and has an outcome (I61)."""
    counts, present = Counter(machine.tracking.departures), len(machine.jobs)
    require(
        not machine.rules.counts_departures or model.added == present + counts.total(),
        "I61",
        f"of {model.added} jobs, node {node} has {present} and counts {counts.total()} departures",
    )
    expected = Counter(departure for _, departure in model.departures)
    require(counts == expected, "I61", f"node {node} counts {+counts}, not {expected}")
    audited = sum(record.jobs for record in machine.access.tube_audit_records)
    require(
        model.audited <= audited <= model.audited + model.maybe_audited,
        "I61",
        f"the audit log of node {node} counts {audited} removed jobs, not {model.audited}",
    )
    for id, departure in model.departures:
        if id not in machine.jobs and machine.tracking.endings.find(id) is None:
            raise Violation(f"I61: job {id} ({departure}) has no outcome on node {node}")


def _compare_job_events(run: RunRecord) -> None:
    """Check that all nodes have stored the same job events (I12).

    This lets a client resume its event stream on another node.
    """
    alive = [each for each, record in run.processes.items() if each.alive and not record.is_altered]
    if not alive:
        return
    last = min(process.node.machine.applied_index for process in alive)
    first = max(process.node.job_events.first_complete_entry for process in alive)
    events = [
        [
            recent[position]
            for position in range(recent.after((first, 0)), recent.after((last + 1, 0)))
        ]
        for recent in (process.node.job_events for process in alive)
    ]
    for process, actual in zip(alive, events, strict=True):
        node, other = process.node_id, alive[0].node_id
        require(
            actual == events[0],
            "I12",
            f"nodes {other} and {node} have different job events for entries {first} to {last}",
        )


def _compare_with_model(
    run: RunRecord, machine: StateMachine, model: list[Description], node: int
) -> None:
    described = describe_machine(machine)
    for job in described[0].values():
        job["body"] = run.find_body(job["body"])
    for machine_part, model_part in zip(described, model, strict=True):
        if machine_part != model_part:
            difference_at, actual, expected = difference(machine_part, model_part)
            raise Violation(
                f"I17 to I24: node {node} differs from the model at entry {machine.applied_index}: "
                f"{difference_at} is {actual}, expected {expected}"
            )
