"""The counts and warnings that an import or an export reports."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from raftd.cli.moving.file_format import JobLine


def describe_count(count: int, noun: str = "job") -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


@dataclass
class MoveTally:
    """The jobs that a command has moved, or would move in a dry run."""

    warn: Callable[[str], None]
    #: Called with the number of jobs so far and the expected total.
    on_progress: Callable[[int, int], None]
    states: Counter[str] = field(default_factory=Counter)
    #: The number of jobs by the description of something that they lose.
    losses: Counter[str] = field(default_factory=Counter)

    @property
    def jobs(self) -> int:
        return self.states.total()

    def add(self, job: JobLine) -> None:
        is_delayed = job.delay_s or job.run_at
        self.states["buried" if job.buried else "delayed" if is_delayed else "ready"] += 1

    def warn_of_losses(self) -> None:
        for loss, count in self.losses.items():
            self.warn(f"{describe_count(count)}: {loss}")

    def describe(self) -> str:
        """Return text such as "3 jobs (2 ready, 0 delayed, 1 buried)"."""
        states = (f"{self.states[state]:,} {state}" for state in ("ready", "delayed", "buried"))
        return f"{describe_count(self.jobs)} ({', '.join(states)})"
