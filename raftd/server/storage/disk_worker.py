"""Blocking disk operations, which run outside the reactor thread."""

from collections.abc import Callable
from typing import Protocol


class Worker(Protocol):
    """Runs blocking functions in a thread, one at a time and in order."""

    def run(
        self,
        job: Callable[[], None],
        done: Callable[[BaseException | None], None],
        is_small: bool = False,
    ) -> None:
        """Run `job`, then call `done` in the reactor thread with the exception raised, or None.

        `is_small` indicates that `job` is a single short write, which may run in the reactor thread
        if the disk is fast.
        """


def run_operation[T](
    worker: Worker,
    operation: Callable[[], T],
    on_result: Callable[[T], None],
    on_error: Callable[[BaseException], None],
) -> None:
    """Run `operation` on `worker`, then pass its result or exception to the matching callback."""
    results: list[T] = []
    worker.run(
        lambda: results.append(operation()),
        lambda error: on_result(results[0]) if error is None else on_error(error),
    )
