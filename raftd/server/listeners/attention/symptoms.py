"""The kinds of symptoms, their harm to jobs, and the formatting of their sentences."""

from enum import IntEnum
from typing import Literal

from msgspec import Struct

_MAX_QUOTED_CHARACTERS = 120

Level = Literal["critical", "warning", "notice"]
Kind = Literal[
    "node-down",
    "node-lagging",
    "node-limit",
    "full",
    "no-workers",
    "failures",
    "most-fail",
    "held",
    "blocked",
    "idle",
    "stalled",
    "lost",
    "slow",
    "growing",
    "late",
    "stuck",
    "silent",
    "schedule",
    "dead",
    "draining",
    "refused",
    "certificate",
    "backlog",
    "deaths",
]


class Harm(IntEnum):
    """The effect of a symptom on jobs, worst first. It determines the level and the rank."""

    #: New jobs are rejected, or a large part of the jobs is lost or fails permanently.
    LOSING = 1
    #: Jobs have stopped for longer than they may wait.
    STOPPED = 2
    #: Jobs will soon be rejected or stop, or the cluster has lost a member.
    IMMINENT = 3
    #: Some jobs were lost, have failed permanently, or were not put.
    SOME_LOST = 4
    #: Jobs finish late.
    DELAYED = 5
    #: Jobs still finish, but may not continue to.
    AT_RISK = 6
    #: No harm is evident: jobs behave as configured, the backlog is resolving itself, or a figure
    #: has only crossed the threshold of an alert.
    NONE = 7

    @property
    def level(self) -> Level:
        if self <= Harm.IMMINENT:
            return "critical"
        return "notice" if self is Harm.NONE else "warning"


class Symptom(Struct, gc=False):
    """A sign of trouble. `text` states it, and `detail` adds its cause or consequence. `jobs`: the
    number of affected jobs. `job`: the id of the job that causes it, or null. `advice`: a sentence
    with a command, or empty. `level` follows from `harm`."""

    kind: Kind
    harm: Harm
    text: str
    detail: str = ""
    jobs: int = 0
    job: int | None = None
    advice: str = ""
    level: Level = "notice"

    def __post_init__(self) -> None:
        self.level = self.harm.level


def format_count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def format_share(share: float) -> str:
    return f"{share:.1%}" if 0 < share < 0.01 else f"{share:.0%}"


def format_seconds(seconds: float) -> str:
    for unit_s, unit in ((86_400, "days"), (3_600, "h"), (60, "min")):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:.0f} {unit}"
    if seconds < 1:
        return f"{round(seconds * 1000, -1 if seconds >= 0.1 else 0):.0f} ms"
    return f"{seconds:.1f} s" if seconds < 10 else f"{seconds:.0f} s"


def shorten(text: str) -> str:
    return text if len(text) <= _MAX_QUOTED_CHARACTERS else f"{text[:_MAX_QUOTED_CHARACTERS]}…"
