"""Lifespans: the context managers that a process enters before its first job, and leaves last."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    contextmanager,
)
from contextvars import Context, copy_context
from typing import Any

from raftd.work.runners.contexts import adopt_variables

#: A function without arguments that returns an ordinary or an asynchronous context manager.
type Lifespan[T] = Callable[[], AbstractAsyncContextManager[T] | AbstractContextManager[T]]

#: Exit status of a process whose lifespan has failed, as in Uvicorn and Gunicorn.
LIFESPAN_STATUS = 3


def create_manager[T](
    lifespan: Lifespan[T],
) -> AbstractAsyncContextManager[T] | AbstractContextManager[T]:
    """Return the context manager of a lifespan. Raises TypeError if it has none."""
    manager = lifespan()
    if not isinstance(manager, AbstractAsyncContextManager | AbstractContextManager):
        raise TypeError(
            f"the lifespan returned a {type(manager).__name__} object, not a context manager; "
            "decorate it with contextlib.contextmanager or asynccontextmanager"
        )
    return manager


class Lifespans(ExitStack):
    """The open lifespans of a thread whose event loop, that of `runner`, is not running yet."""

    def __init__(self, runner: asyncio.Runner) -> None:
        super().__init__()
        self._runner = runner
        self.is_used = self.needs_loop = False
        #: Whether an asynchronous lifespan was cancelled, as its task group does after an error.
        self.is_cancelled = False

    def enter[T](self, lifespan: Lifespan[T]) -> T:
        """Enter a lifespan, and return its value."""
        manager = create_manager(lifespan)
        self.is_used = True
        if isinstance(manager, AbstractAsyncContextManager):
            self.needs_loop = True
            return self.enter_context(self._run_in_task(manager))
        return self.enter_context(manager)

    @contextmanager
    def _run_in_task[T](self, manager: AbstractAsyncContextManager[T]) -> Iterator[T]:
        """Enter and leave `manager` in the same task, which task groups and timeouts require.

        The block sees the context variables that `manager` has set, as with an ordinary lifespan.
        """
        loop, may_leave = self._runner.get_loop(), asyncio.Event()
        entered: asyncio.Future[tuple[T, Context]] = loop.create_future()

        async def hold() -> None:
            async with manager as value:
                entered.set_result((value, copy_context()))
                while not may_leave.is_set():
                    try:
                        await may_leave.wait()
                    except asyncio.CancelledError:  # the running handlers still need the lifespan
                        self.is_cancelled = True
            if self.is_cancelled:
                raise RuntimeError("the lifespan was cancelled")

        task = loop.create_task(hold())
        futures: list[asyncio.Future[Any]] = [entered, task]
        try:
            loop.run_until_complete(asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED))
        except BaseException:  # the caller was interrupted
            may_leave.set()
            task.cancel()
            raise
        if not entered.done():
            task.result()  # raises the error of the lifespan
        value, context = entered.result()
        try:
            with adopt_variables(context):
                yield value
        finally:
            may_leave.set()
            loop.run_until_complete(task)
