"""A state machine with time series."""

from raftd.common.histogram import LATENCIES, Histogram
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.monitoring.job_events import JobEventBuffer
from raftd.server.node.monitoring.observations import Observations
from raftd.server.node.monitoring.series import SAMPLE_INTERVAL_S


class Queue:
    """A state machine whose observations is sampled."""

    def __init__(self) -> None:
        self.machine = StateMachine()
        self.events = JobEventBuffer(self.machine)
        self.commit_s, self.fsync_s = Histogram(LATENCIES), Histogram(LATENCIES)
        self.observations = Observations(
            lambda: self.machine,
            self.events,
            self.commit_s,
            self.fsync_s,
            lambda: self.machine.now_ms,
        )
        self.entry(c.OpenGateway(1, 1))
        self.seq = 0

    def entry(self, payload: object) -> None:
        self.machine.apply(
            self.machine.applied_index + 1, self.machine.now_ms + 1, c.encode_payload(payload)
        )

    def run(self, *commands: object) -> None:
        self.seq += 1
        self.entry(c.Batch(1, 1, self.seq, list(commands)))

    def perform(self, operation: object, session: int = 1) -> None:
        self.run(c.Perform(session, operation))

    def reserve(self, tube: str, after_ms: int = 0) -> int:
        """Reserve a job in an entry that is `after_ms` later than the last one. Return its id."""
        self.machine.now_ms += max(0, after_ms - 1)
        self.perform(operations.Reserve([tube]))
        return self.machine.replies[-1][2].jobs[0].id

    def finish(self, operation: object, after_ms: int = 0) -> None:
        """Perform an operation in an entry that is `after_ms` later than the last one."""
        self.machine.now_ms += max(0, after_ms - 1)
        self.perform(operation)

    def put(self, tube: str, count: int) -> None:
        self.run(c.PutMany(7, tube, [operations.NewJob(1, 0, 60_000, b"x")] * count))

    def wait(self, seconds: int) -> None:
        """Let time pass without samples, as while the node is stopped, then take a sample."""
        self.machine.now_ms = (self.observations.samples * SAMPLE_INTERVAL_S + seconds) * 1_000
        self.sample()

    def sample(self, times: int = 1) -> None:
        for _ in range(times):
            for _ in self.observations.sample():
                pass
