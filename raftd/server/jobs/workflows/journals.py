"""The journal of a job: its checkpoints, and what it last waited for.

A checkpoint is a named value that is written once, and ends with its job (I73). The cluster does
not interpret the values. `raftd/protocol/schema/checkpoint_names.py` has their meaning for workers.
"""

from functools import lru_cache
from typing import Annotated, NamedTuple

from msgspec import Struct

from raftd.protocol.schema import checkpoint_names as names
from raftd.protocol.schema.levels import Since
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.containers.side_tables import SideTable
from raftd.server.jobs.model.job import Job, JobState

#: Return the same object for equal names, because most jobs of a task use the same ones.
_share_name = lru_cache(maxsize=1_024)(str)


class StoredCheckpoint(Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A value that was written at log time `time_ms`, after a step of `run_ms`."""

    since = 12

    time_ms: int
    run_ms: int
    body: bytes
    traits: Annotated[bytes, Since(13)] = b""

    @property
    def size_bytes(self) -> int:
        return len(self.body) + len(self.traits)


class Journal(Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """The checkpoints by name, in the order of their writes, and their memory.

    The reservation with `token` has suspended the job until the checkpoint `awaits` can be written.
    """

    since = 12

    checkpoints: dict[str, StoredCheckpoint] = {}
    size_bytes: int = 0
    token: int = 0
    awaits: str = ""


class Race(NamedTuple):
    """The rest of a job's last wait: the other names that it awaits, and single children."""

    others: tuple[str, ...]
    child_ids: tuple[int, ...]


class Races(SideTable[Race]):
    def measure(self, row: Race) -> tuple[int, int]:
        size_bytes = sizes.RACE + sizes.RACE_WAIT * (len(row.others) + len(row.child_ids))
        return size_bytes + sum(map(sizes.text_bytes, row.others)), 0


def measure_checkpoint(name: str, value_bytes: int) -> int:
    return sizes.CHECKPOINT + sizes.text_bytes(name) + value_bytes


class Journals(SideTable[Journal]):
    """The journals of all jobs. A row leaves the table while it changes, to be measured again."""

    def measure(self, row: Journal) -> tuple[int, int]:
        size_bytes = sizes.JOURNAL + sizes.text_bytes(row.awaits) + row.size_bytes
        return size_bytes, size_bytes

    def add_checkpoint(self, id: int, name: str, checkpoint: StoredCheckpoint) -> None:
        journal = self.discard(id) or Journal()
        assert name not in journal.checkpoints, "a checkpoint is written once (I73)"
        journal.checkpoints[_share_name(name)] = checkpoint
        journal.size_bytes += measure_checkpoint(name, checkpoint.size_bytes)
        self[id] = journal

    def replace_value(self, id: int, name: str, checkpoint: StoredCheckpoint) -> None:
        """Change the value of a checkpoint, which keeps its place. Only an operator does this."""
        journal = self.pop(id)
        journal.size_bytes += checkpoint.size_bytes - journal.checkpoints[name].size_bytes
        journal.checkpoints[name] = checkpoint
        self[id] = journal

    def append_event(self, id: int, prefix: str, time_ms: int, body: bytes = b"") -> None:
        """Add a checkpoint of the cluster's own, with the next free number of `prefix`."""
        use = 1
        while (name := names.join(prefix, "", use)) in self[id].checkpoints:
            use += 1
        self.add_checkpoint(id, name, StoredCheckpoint(time_ms, 0, body))

    def has_begun(self, id: int) -> bool:
        """Return whether a job has waited, or has stored more than it has received."""
        if (journal := self.get(id)) is None:
            return False
        return bool(journal.awaits) or not all(
            name.startswith(names.RECEIVED) for name in reversed(journal.checkpoints)
        )

    def record_wait(self, job: Job, name: str) -> Journal:
        """Record that the current reservation of `job` ends with a wait for `name`."""
        journal = self.discard(job.id) or Journal()
        journal.token, journal.awaits = job.token, _share_name(name)
        self[job.id] = journal
        return journal

    def count_checkpoints(self, id: int) -> int:
        journal = self.get(id)
        return len(journal.checkpoints) if journal is not None else 0

    def find_awaited(self, job: Job) -> str:
        """Return the name that `job` waits for, or "" unless it is suspended.

        Any later delay follows a later reservation, so no transition has to reset the token.
        """
        journal = self.get(job.id)
        if journal is None or job.state is not JobState.DELAYED or journal.token != job.token:
            return ""
        return journal.awaits
