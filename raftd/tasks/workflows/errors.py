"""The exceptions that steps and waits raise in a task's function."""

import asyncio

from raftd.client.internal import checkpoint_names as names
from raftd.common.errors import reduce_error
from raftd.common.reporting import format_command


class StepFailed(Exception):
    """The step named `step` has failed for good.

    `error` is the text of its last exception, and `kind` is the name of that exception's class. A
    task can catch this, for example to undo its earlier steps. Otherwise, the job is dead.
    """

    def __init__(self, step: str, error: str, kind: str = "") -> None:
        super().__init__(names.to_step_error(step, error))
        self.step = step
        self.error = error
        self.kind = kind

    __reduce__ = reduce_error


class Cancelled(asyncio.CancelledError):
    """The job was cancelled. Only the steps in `finally` and `except` blocks still run.

    Like its base class, this is not an `Exception`.
    """

    def __str__(self) -> str:
        return "the job was cancelled"


class Halted(BaseException):
    """The attempt is ending, and the function will run again from its start."""


class InvalidSignal(ValueError):
    """The value `number` of a signal does not have the signal's type.

    The checkpoint `key` is stored if the function handles this exception and continues.
    """

    def __init__(self, problem: str, job: int, name: str, number: int, key: str) -> None:
        super().__init__(problem)
        self.key = key
        options = ["--number", number] * (number > 1)
        command = format_command("signal", job, name, "VALUE", "--replace", *options)
        self.remedy = f"replace it with `{command}`, and then replay the job"

    __reduce__ = reduce_error
