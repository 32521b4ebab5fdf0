"""Tests of simulated time, connections and disks."""

from random import Random
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.lab.sim.checks import Violation
from raftd.lab.sim.checks.log_time import LogTimeCheck
from raftd.lab.sim.cluster import SimCluster
from raftd.lab.sim.environment.disk import Disk, DiskSpeed
from raftd.lab.sim.environment.network import NetworkConditions, SimNetwork
from raftd.lab.sim.environment.scheduler import NodeClock, Scheduler
from raftd.lab.sim.plan import draw
from raftd.lab.sim.simulation import Simulation
from raftd.protocol.wire.peer import Forward
from raftd.raft.messages import ReadIndex
from raftd.server.node.wall_clock import BootClock

pytestmark = pytest.mark.slow


def test_scheduler_runs_calls_in_order_except_cancelled_ones():
    scheduler, seen = Scheduler(), []
    scheduler.after(20, seen.append, "c")
    scheduler.after(10, seen.append, "a")
    scheduler.after(10, seen.append, "b")
    gone = scheduler.callLater(0.000_015, seen.append, "never")
    gone.cancel()
    assert not gone.active()
    scheduler.run(15)
    assert (seen, scheduler.now_us) == (["a", "b"], 15)
    scheduler.run(20)
    assert (seen, scheduler.steps) == (["a", "b", "c"], 3)


def test_fast_clock_is_ahead_and_runs_calls_early():
    scheduler, seen = Scheduler(), []
    clock = NodeClock(scheduler, scheduler.after, 1.25, 100.0)
    clock.callLater(1.0, lambda: seen.append(scheduler.now_us))
    scheduler.run(2_000_000)
    assert seen == [800_000]
    assert clock.seconds() == 102.5


def test_violation_inside_nested_guards_of_a_node_ends_the_run():
    def violate():
        raise Violation("I0")

    simulation = Simulation(draw(1))
    simulation.start(1)
    node = simulation.running[1].node
    with pytest.raises(Violation, match="I0"):
        node.run_guarded(node.run_guarded, violate)


@pytest.mark.parametrize(("rebooted", "is_reported"), [((1,), True), ((1, 2), False)])
def test_log_time_may_jump_only_if_most_machines_have_rebooted(rebooted, is_reported):
    """The new leader, node 1, stores its log time before it reports its election."""
    cluster, check, hour_ms = SimCluster(3), LogTimeCheck(), 3_600_000
    cluster.boot_clock = lambda node: BootClock("second" if node in rebooted else "first")
    first_ms = 1_000_000

    def create_process(node, log_ms, boot_id):
        raft = SimpleNamespace(clock_ms=lambda: log_ms, voters=(1, 2, 3))
        clocks = SimpleNamespace(boot_id=boot_id, log_ms=log_ms)
        store = SimpleNamespace(identity=SimpleNamespace(clocks=clocks))
        return SimpleNamespace(
            node_id=node, world=cluster, node=SimpleNamespace(raft=raft), store=store
        )

    running = {node: create_process(node, first_ms, "first") for node in (1, 2, 3)}
    assert check.find_problem(running[3], running) == ""
    running[1] = create_process(1, first_ms + hour_ms, "second")
    assert ("ahead" in check.find_problem(running[1], running)) == is_reported


def test_overdue_timer_of_a_suspended_process_can_be_cancelled():
    simulation, seen = Simulation(draw(1)), []
    simulation.start(1)
    process = simulation.running[1]
    cancelled, kept = (process.later(10, seen.append, name) for name in ("never", "late"))
    process.stop()
    simulation.run_for(1)
    cancelled.cancel()
    process.resume()
    simulation.run_for(1_000)
    assert seen == ["late"]
    assert not kept.active()


class _Node:
    """The part of a node that a connection uses."""

    def __init__(self) -> None:
        self.got: list[int] = []
        self.changes = 0

    def hello(self) -> None: ...

    def handle_hello(self, hello: None, accept) -> None:
        accept()

    def link_changed(self, peer: int) -> None:
        self.changes += 1

    def partial_message_received(self, peer: int, size_bytes: int) -> None: ...

    def receive(self, sender: int, message: ReadIndex) -> None:
        self.got.append(message.context)


class _Process:
    alive = True

    def __init__(self, node_id: int) -> None:
        self.node_id = node_id
        self.node = _Node()

    def call_soon(self, call, *args) -> None:
        call(*args)


class _Silent:
    def message_sent(self, process, to, message) -> None: ...

    def record_event(self, what, *numbers, detail="") -> None: ...

    def count_event(self, fault) -> None: ...


def network(conditions: NetworkConditions) -> tuple[Scheduler, SimNetwork, _Process, _Process]:
    scheduler = Scheduler()
    world = SimNetwork(scheduler, Random(1), conditions, _Silent())
    one, two = _Process(1), _Process(2)
    world.started(one)
    world.started(two)
    scheduler.run(100_000)
    assert world.is_connected(1, 2)
    return scheduler, world, one, two


LINKS = st.sampled_from(
    [frozenset(), frozenset({(1, 2)}), frozenset({(2, 1)}), frozenset({(1, 2), (2, 1)})]
)


STEPS = st.lists(st.one_of(st.just("send"), LINKS, st.integers(1, 60_000)), max_size=40)


def play(conditions: NetworkConditions, steps: list[object]) -> tuple[SimNetwork, int, list[int]]:
    """Send numbered messages from node 1 while links are cut and restored.

    Return the network, the number of messages, and those that node 2 has received.
    """
    scheduler, world, one, two = network(conditions)
    sent = 0
    for step in steps:
        if step == "send":
            sent += 1
            world.send(one, 2, ReadIndex(1, sent))
        elif isinstance(step, int):
            scheduler.run(scheduler.now_us + step)
        else:
            world.cut_off(set(step))
    world.heal()
    scheduler.run(scheduler.now_us + 3_000_000)
    return world, sent, two.node.got


@given(STEPS)
def test_stream_keeps_order_when_links_are_cut_and_restored(steps):
    """Data once overtook data that had been held at an earlier cut (seeds 20101 and 20126)."""
    _, sent, got = play(NetworkConditions((500, 40_000), split=0.5), steps)
    assert got == list(range(1, sent + 1))


@given(STEPS)
def test_lossy_link_never_delivers_partial_frame(steps):
    world, _, got = play(NetworkConditions((500, 40_000), split=0.5, holds=False), steps)
    assert got == sorted(set(got))
    assert world.is_connected(1, 2)


def test_broken_connection_loses_data_and_reconnects():
    scheduler, world, one, two = network(NetworkConditions((10_000, 10_000)))
    world.send(one, 2, ReadIndex(1, 1))
    world.break_connection(1, 2)
    world.send(one, 2, ReadIndex(1, 2))
    scheduler.run(scheduler.now_us + 200_000)
    assert world.is_connected(1, 2)
    world.send(one, 2, ReadIndex(1, 3))
    scheduler.run(scheduler.now_us + 20_000)
    assert two.node.got == [3]
    assert (one.node.changes, two.node.changes) == (3, 3)  # up, down, up


def test_link_cut_for_too_long_breaks_connection():
    scheduler, world, one, two = network(NetworkConditions())
    world.partition([1, 2], {1}, {2})
    world.send(one, 2, ReadIndex(1, 1))
    scheduler.run(scheduler.now_us + 60_000_000)
    assert not world.is_connected(1, 2)
    world.heal()
    scheduler.run(scheduler.now_us + 2_000_000)
    assert world.is_connected(1, 2)
    assert two.node.got == []


@pytest.mark.parametrize(
    ("keep", "left"), [(set(), b"aaaa"), ({1}, b"aaaaBBBB"), ({0, 1}, b"bbbbBBBB")]
)
def test_power_failure_keeps_synced_data_and_selected_sectors(keep, left):
    disk = Disk(sector=4)
    file = disk.open("d/f")
    file.write(0, b"aaaa")
    file.sync()
    disk.sync_directory("d")
    file.write(0, b"bbbbBBBB")
    assert disk.read("d/f") == b"bbbbBBBB"
    assert disk.after_power_loss().read("d/f") == b"aaaa"
    disk.crash(lambda path, sector: sector in keep)
    assert disk.read("d/f") == left


def test_power_failure_reverts_unsynced_directory():
    disk = Disk()
    disk.open("d/old").write(0, b"x")
    disk.open("d/old").sync()
    disk.sync_directory("d")
    disk.open("d/new").write(0, b"y")
    disk.open("d/new").sync()
    disk.remove("d/old")
    assert disk.names("d") == ["new"]
    disk.crash()
    assert disk.names("d") == ["old"]


def test_failed_sync_loses_unwritten_data():
    disk = Disk()
    file = disk.open("d/f")
    disk.sync_directory("d")
    file.write(0, b"x")
    disk.fail_next("sync")
    with pytest.raises(OSError, match="simulated"):
        file.sync()
    file.sync()
    disk.crash()
    assert disk.read("d/f") == b"\0"  # the size is known, but the byte is lost


def test_long_frame_arrives_in_parts_and_delays_the_next_frame():
    scheduler, world, one, two = network(NetworkConditions())
    events = []
    two.node.partial_message_received = lambda peer, size_bytes: events.append("part")
    two.node.receive = lambda sender, message: events.append(type(message))
    world.bytes_per_s[1, 2] = 100_000
    world.send(one, 2, Forward(1, 1, bytes(100_000)))
    world.send(one, 2, ReadIndex(1, 1))
    scheduler.run(scheduler.now_us + 990_000)
    assert set(events) == {"part"}
    scheduler.run(scheduler.now_us + 20_000)
    assert events[-2:] == [Forward, ReadIndex]


def test_vote_takes_two_fsyncs_on_a_disk_with_a_speed():
    cluster, ended = SimCluster(3), []
    cluster.start(1)
    cluster.disks[1].speed = DiskSpeed(400_000, 1 << 40)
    cluster.processes[1].store.update_identity(lambda: ended.append(cluster.scheduler.seconds()))
    cluster.run(1_000)
    assert ended == [pytest.approx(0.8, abs=0.01)]


def test_fsync_takes_time_by_the_size_of_the_write():
    disk = Disk()
    disk.speed = DiskSpeed(1_000, 1 << 20)
    file = disk.open("file")
    file.write(0, bytes(1 << 19))
    file.sync()
    assert disk.busy_us == 501_000
