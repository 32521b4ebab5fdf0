"""The report of silent workers that hold jobs."""

from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.worker_ids import parse_worker_id
from raftd.server.listeners.attention.concerns import Attention
from raftd.server.listeners.runtime.deferreds import run_at_once
from tests.packages.server.web.incidents import Scene


class Fleet(Scene):
    """Workers of the tube `t`, whose connections are numbered from 11, and a node's judge."""

    def __init__(self, *jobs: int, **policy) -> None:
        super().__init__(**policy)
        self.clock = Clock()
        self.attention = Attention(self.node, self.clock)
        for connection, count in enumerate(jobs, 11):
            self.run(c.Attach(connection, b"%d" % connection, f"host-{connection}"))
            if count:
                self.add(count)
                self.run(c.SessionRequest(connection, 1, 0, [], o.Reserve(["t"], count=count)))

    def set_silent(self, *connections: int, is_silent: bool = True) -> None:
        self.run(*(c.Liveness(connection, is_silent, 0) for connection in connections))

    def report_after(self, minutes: int, readable=("t",)) -> list:
        for _ in range(minutes):
            self.attention.observe()
            self.clock.advance(60)
        self.attention.observe()
        self.attention.refresh(lambda: None)
        self.clock.advance(0)
        viewer = SimpleNamespace(
            now_ms=self.machine.now_ms,
            readable=readable,
            can_read=readable.__contains__,
            can_read_all=False,
        )
        names = run_at_once(self.attention.select_tubes(readable))
        concerns = self.attention.describe(viewer, names, {}).concerns
        return [symptom for concern in concerns for symptom in concern.symptoms]


def test_silent_holder_is_a_notice_with_the_command_that_ends_it():
    fleet = Fleet(1, 2)
    fleet.set_silent(12)
    assert fleet.report_after(4) == []
    (symptom,) = fleet.report_after(1)
    assert (symptom.kind, symptom.level, symptom.jobs) == ("silent", "notice", 2)
    assert symptom.text == "Worker 2 (“host-12”) holds 2 jobs, and has been silent for 5 min."
    assert fleet.report_after(1, readable=("other",)) == []
    *command, id = symptom.advice.split("`")[1].split()
    assert command == ["raftd", "workers", "--end"]
    fleet.perform(o.EndWorker(parse_worker_id(id)))
    assert len(fleet.machine.tubes["t"].ready) + len(fleet.machine.tubes["t"].delayed) == 2
    assert fleet.report_after(0) == []


def test_many_silent_workers_are_one_symptom_that_names_the_longest_silence():
    fleet = Fleet(1, 1, 1)
    fleet.set_silent(13)
    fleet.report_after(1)
    fleet.set_silent(11, 12)
    (symptom,) = fleet.report_after(5)
    assert symptom.text.startswith("Worker 3 ")
    assert symptom.text.endswith("for 6 min. It is one of 3 silent workers.")


@pytest.mark.parametrize(("jobs", "policy"), [(0, {}), (1, {"max_wait_ms": 3_600_000})])
def test_worker_without_jobs_or_within_the_declared_wait_is_not_reported(jobs, policy):
    fleet = Fleet(jobs, **policy)
    fleet.set_silent(11)
    assert fleet.report_after(30) == []


def test_silence_begins_again_after_a_request_between_two_observations():
    fleet = Fleet(2)
    fleet.set_silent(11)
    fleet.report_after(4)
    fleet.set_silent(11, is_silent=False)
    fleet.run(c.SessionRequest(11, 2, 0, [], o.Delete([(2, 0)])))
    fleet.set_silent(11)
    assert fleet.report_after(4) == []
    assert len(fleet.report_after(1)) == 1
