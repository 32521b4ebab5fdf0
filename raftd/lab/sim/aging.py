"""The state of an aged cluster, whose counters are about to pass a boundary such as 2**32.

Each initial node starts from a snapshot of an empty queue. The counters are so close to the
boundary that most runs pass it.
"""

from random import Random

from raftd.lab.sim.model.queue import Model
from raftd.lab.sim.plan import SimOptions
from raftd.raft.messages import Configuration
from raftd.raft.ready import Base
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.write import dump
from raftd.server.storage.filesystem import FileSystem, write_and_sync
from raftd.server.storage.segment_format import new_id
from raftd.server.storage.snapshots import Meta, encode, snapshot_path
from raftd.server.storage.vote import Identity, VoteFile

#: How long the machines have been running: ten years.
UPTIME_S = 10 * 365 * 86_400


class AgedState:
    """The past of a cluster with `options.age`, which ended at log time `now_ms`."""

    def __init__(self, options: SimOptions, now_ms: int) -> None:
        self._age = options.age
        self._voters = tuple(range(1, options.nodes + 1))
        self._random = Random(f"history {options.seed}")
        self._cluster_id = new_id(self._random)
        self.base = Base(self._draw(300), self._draw(4), now_ms)
        machine = self.machine = StateMachine()
        machine.applied_index, machine.now_ms = self.base.index, now_ms
        machine.last_id = machine.total_jobs = self._draw(100)
        machine.default.total_jobs = machine.default.cmd_delete = self._draw(20)
        machine.last_token, machine.job_timeouts = self._draw(50), self._draw(3)
        machine.clients.last_number = self._draw(3)
        machine.schedules.last_version = self._draw(3)
        policies = machine.policies
        policies.last_version = self._draw(5)
        policies.died = policies.expired = policies.dropped = self._draw(3)

    def _draw(self, max_distance: int) -> int:
        return self._age - self._random.randint(1, max_distance)

    def age_model(self, model: Model) -> None:
        """Set the counters of a new model."""
        machine, policies = self.machine, self.machine.policies
        model.index, model.now_ms = machine.applied_index, machine.now_ms
        model.last_id, model.total = machine.last_id, machine.total_jobs
        model.puts["default"] = machine.default.total_jobs
        model.deletes["default"] = machine.default.cmd_delete
        model.last_token, model.timeouts = machine.last_token, machine.job_timeouts
        model.last_client = machine.clients.last_number
        model.last_schedule = machine.schedules.last_version
        model.last_version = policies.last_version
        model.ended.update(died=policies.died, expired=policies.expired, dropped=policies.dropped)

    def write_directory(self, fs: FileSystem, directory: str, node: int, cluster: str) -> None:
        """Create the data directory of an initial node, durably."""
        base = self.base
        for path in (directory, f"{directory}/snap", f"{directory}/log"):
            fs.make_directory(path)
        configuration = Configuration(self._cluster_id, self._voters)
        meta = Meta(cluster, configuration, base.index, base.term, base.time_ms)
        data = b"".join(encode(meta, dump(self.machine)))
        write_and_sync(fs, snapshot_path(f"{directory}/snap", meta), 0, data)
        identity = Identity(
            node,
            cluster,
            self._voters,
            term=base.term,
            incarnation=self._draw(3),
            first_segment=self._draw(4),
            snapshot_index=base.index,
            directory_id=new_id(self._random),
            cluster_id=self._cluster_id,
        )
        VoteFile(fs, directory).write(identity)
        for path in (f"{directory}/snap", directory):
            fs.sync_directory(path)
