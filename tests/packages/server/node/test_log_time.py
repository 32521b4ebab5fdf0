"""After a restart, log time advances by the downtime, even if clocks are wrong."""

import re

import pytest

from raftd.common.limits import MAX_CLOCK_SKEW_MS
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.server.node.wall_clock import READINGS_INTERVAL_MS, BootClock, SystemClocks
from raftd.server.storage.vote import ClockReadings
from tests.packages.server.node.harness import Client

HOUR_MS = 3_600_000


class Machines(SimCluster):
    """Machines that can be restarted and whose wall clocks can be set."""

    def __init__(self, count: int) -> None:
        self.ahead_ms = dict.fromkeys(range(1, count + 1), 0)
        self.boots = dict.fromkeys(range(1, count + 1), 0)
        self.lines: list[str] = []
        super().__init__(count, log=self.lines.append)

    def wall_s(self, node: int) -> float:
        return super().wall_s(node) + self.ahead_ms[node] / 1000

    def boot_clock(self, node: int) -> BootClock:
        return BootClock(f"boot {self.boots[node]}", self.scheduler.seconds)

    def set_clocks(self, ahead_ms: int) -> None:
        self.ahead_ms = dict.fromkeys(self.ahead_ms, ahead_ms)

    def begin(self) -> None:
        self.start()
        self.run_until_led()
        self.run(500)

    def run_until_led(self) -> None:
        assert self.run(
            10_000, lambda: self.leader != 0 and self[self.leader].raft.has_committed_in_term
        )

    def restart(self, off_ms: int = 0, *, with_machine: bool = False) -> int:
        """Restart all nodes. Return the change of log time minus the time that has passed."""
        before_ms, began_us = self.log_ms, self.scheduler.now_us
        for node in list(self.processes):
            self.crash(node)
            self.boots[node] += with_machine
        self.scheduler.run(self.scheduler.now_us + 1_000 * off_ms)
        self.start()
        self.run_until_led()
        return self.log_ms - before_ms - (self.scheduler.now_us - began_us) // 1_000

    @property
    def log_ms(self) -> int:
        return self[self.leader].raft.clock_ms()


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("with_machine", [False, True])
def test_clock_behind_at_boot_does_not_expire_jobs_after_next_restart(count, with_machine):
    machines = Machines(count)
    machines.set_clocks(-5 * HOUR_MS)
    machines.begin()
    client = Client(machines, 1)
    client.submit(c.Put(client.session.number, 1, HOUR_MS, 60_000, b"in an hour"))
    assert machines.run(5_000, lambda: bool(client.results))
    machines.set_clocks(0)
    machines.run(1_000)
    assert abs(machines.restart(2_000, with_machine=with_machine)) <= MAX_CLOCK_SKEW_MS
    machines.run(1_000)
    assert not machines[machines.leader].machine.default.ready


@pytest.mark.parametrize("ahead_ms", [-HOUR_MS, HOUR_MS])
def test_clock_change_while_process_is_down_is_ignored(ahead_ms):
    machines = Machines(1)
    machines.begin()
    machines.set_clocks(ahead_ms)
    assert abs(machines.restart(10_000)) <= MAX_CLOCK_SKEW_MS
    [line] = [line for line in machines.lines if "disagree" in line]
    by_system, by_boot = map(float, re.findall(r"(-?[\d.]+) s\b", line))
    assert abs(by_boot - 10) <= 1
    assert abs(by_system - 10 - ahead_ms / 1000) <= 1


def test_log_time_follows_wall_clock_after_machine_restart():
    machines = Machines(1)
    machines.begin()
    assert abs(machines.restart(HOUR_MS, with_machine=True)) <= MAX_CLOCK_SKEW_MS
    assert any("durations advance by 3600." in line for line in machines.lines)


def test_corrected_clock_does_not_expire_jobs():
    """The clock readings were stored while the clock was wrong."""
    machines = Machines(1)
    machines.begin()
    machines.set_clocks(-5 * HOUR_MS)
    machines.restart(1_000, with_machine=True)
    assert any("durations advance by 0.0 s" in line for line in machines.lines)
    machines.run(1_000)
    machines.set_clocks(0)
    assert abs(machines.restart(1_000, with_machine=True)) <= 5_000


@pytest.mark.parametrize("wrong_ms", [-24 * HOUR_MS, 24 * HOUR_MS])
def test_one_wrong_clock_of_three_has_no_effect(wrong_ms):
    machines = Machines(3)
    machines.begin()
    machines.ahead_ms[2] = wrong_ms
    assert abs(machines.restart(HOUR_MS, with_machine=True)) <= MAX_CLOCK_SKEW_MS


def test_log_time_does_not_decrease_after_orderly_stop():
    machines = Machines(1)
    machines.begin()
    for ahead_ms in (-HOUR_MS, HOUR_MS, -24 * HOUR_MS, 0):
        machines.run(10_000)  # without any entry
        stopped: list[bool] = []
        before_ms = machines.log_ms
        machines[1].stop(lambda stopped=stopped: stopped.append(True))
        assert machines.run(1_000, lambda stopped=stopped: bool(stopped))
        machines.set_clocks(ahead_ms)
        machines.restart(with_machine=True)
        assert machines.log_ms >= before_ms


def test_readings_are_stored_when_old_or_after_clock_change():
    written: list[ClockReadings] = []
    boot_s = 7.0
    clocks = SystemClocks(BootClock("b", lambda: boot_s), None, written.append, lambda note: None)
    clocks.set_time(0, 1_000)
    clocks.follow(None)
    assert written == []
    clocks.follow(50_000)
    clocks.follow(50_900)
    assert written == [ClockReadings(50_000, 1_000, 7_000, "b")]
    boot_s = 17.0
    clocks.set_time(10_000, 11_000)
    clocks.follow(60_000)
    assert len(written) == 1
    clocks.set_time(10_000, 13_000)
    clocks.follow(60_000)
    assert written[1:] == [ClockReadings(60_000, 13_000, 17_000, "b")]
    boot_s += READINGS_INTERVAL_MS / 1000
    clocks.set_time(10_000 + READINGS_INTERVAL_MS, 13_000 + READINGS_INTERVAL_MS)
    clocks.follow(60_000 + READINGS_INTERVAL_MS)
    assert len(written) == 3
