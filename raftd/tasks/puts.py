"""The put of one call of a task, and the blocks that collect such puts until they succeed."""

import asyncio
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, suppress
from contextvars import ContextVar
from functools import partial
from itertools import groupby
from math import inf
from operator import attrgetter
from typing import Any, NamedTuple

from raftd.client import (
    AsyncClient,
    Client,
    Duration,
    Key,
    RaftdError,
    Refused,
    Successor,
    UniquePutResult,
    internal,
)
from raftd.client.calls import puts as put_calls
from raftd.client.calls.arguments import positive_milliseconds
from raftd.client.calls.base import Call
from raftd.client.calls.put_options import AllOptions, JobOptions, KeyedOptions, UniqueOptions
from raftd.client.calls.tracing import trace_put
from raftd.client.errors import CONNECTION_ERRORS
from raftd.common.limits import MAX_JOBS_PER_PUT
from raftd.tasks.clients import SharedClients
from raftd.tasks.initial_policy import InitialPolicy
from raftd.work.integrations.transactions import (
    Transaction,
    call_after_commits,
    count_blocks,
    find_transactions,
)


class UsingOptions(UniqueOptions, total=False):
    """The options of `Task.using`."""

    #: A unique key: the task has at most one job with this key.
    unique: Key
    #: The id of the parent job that waits for this job.
    parent: int
    #: The time within which `TaskJob.close` must be called. This option makes the job a parent.
    open_for: Duration


_REQUIRE_UNIQUE = UniqueOptions.__optional_keys__ - KeyedOptions.__optional_keys__
_SUCCESSOR_OPTIONS = JobOptions.__optional_keys__ | {"parent"}
#: The options that have had their effect when a put has found the running job under its unique key.
_SENT_ONCE = "key", "replace", "max_delay"


class Put(NamedTuple):
    """A job that is about to be put."""

    clients: SharedClients
    tube: str
    body: bytes
    options: UsingOptions
    policy: InitialPolicy
    #: The number of Django's `atomic` blocks around its `put_on_success`.
    atomic_depth: int = 0

    async def find_client(self) -> AsyncClient:
        """Return the client for this put, which first stores the task's policy if there is none."""
        client = await self.clients.find_async()
        if call := self.policy.prepare_put(client):
            await internal.call_async(client, call)
        return client

    def find_client_sync(self) -> Client:
        client = self.clients.find()
        if call := self.policy.prepare_put(client):
            internal.call(client, call)
        return client

    def check(self) -> Put:
        """Raise TypeError if `unique` is missing. `using` cannot, as a later call can add it."""
        if "unique" not in self.options and not _REQUIRE_UNIQUE.isdisjoint(self.options):
            name = min(_REQUIRE_UNIQUE & self.options.keys())
            raise TypeError(f"{name} requires the option unique")
        return self

    def to_call(self, run: Sequence[Put] = ()) -> Call[UniquePutResult]:
        """Return the call for this put, or for a `run` of plain puts like it. Raises Refused."""
        options: Any = self.options
        if "open_for" in options:
            open_ms = positive_milliseconds("open_for", options["open_for"])
            options = options | AllOptions(open_ms=open_ms)
        bodies = [put.body for put in run or [self]]
        return trace_put(put_calls.put_and_report(self.tube, bodies, options))

    @property
    def is_plain(self) -> bool:
        """Whether the put always creates an ordinary job, so that it can be a successor."""
        return self.options.keys() <= _SUCCESSOR_OPTIONS

    def to_successor(self) -> Successor:
        options: Any = {
            name: value for name, value in self.options.items() if name not in _SENT_ONCE
        }
        return Successor(self.tube, self.body, **options)


#: Maximum size in bytes of the bodies of a run. With their traits, they still fit in one put.
_MAX_RUN_BYTES = 256 << 10
#: A run of this many puts saves more time than the later puts lose by waiting for its reply.
_LONG_RUN = 64

_ALL_BUT_BODY = attrgetter("clients", "tube", "options")


class _Request[ClientT](NamedTuple):
    """The call that stores `puts`."""

    puts: list[Put]
    client: ClientT
    call: Call[Any]


def _split_runs(puts: list[Put]) -> Iterator[list[Put]]:
    """Yield the puts of each request. A *run* of puts that differ only in their body shares one."""
    remaining = len(puts)
    for _, similar in groupby(puts, _ALL_BUT_BODY):
        for run in _split_by_size(similar):
            remaining -= len(run)
            if run[0].is_plain and (len(run) >= _LONG_RUN or not remaining):
                yield run
            else:
                yield from ([put] for put in run)


def _split_by_size(puts: Iterator[Put]) -> Iterator[list[Put]]:
    run: list[Put] = []
    size_bytes = 0
    for put in puts:
        if run and (len(run) == MAX_JOBS_PER_PUT or size_bytes + len(put.body) > _MAX_RUN_BYTES):
            yield run
            run, size_bytes = [], 0
        run.append(put)
        size_bytes += len(put.body)
    yield run


def _send_in_order[ClientT](
    requests: list[_Request[ClientT]], outcomes: list[Any]
) -> Generator[list[tuple[ClientT, Call[Any]]], list[Any]]:
    """Yield the calls to send together, and receive the result or the error of each.

    `outcomes` receives an item for each put. The puts are independent, so those of a rejected run
    are repeated one by one. To keep their order, no later put is sent until a run has its reply. In
    an outage, the unsent puts share its error, instead of each waiting for its own timeout.
    """
    start = 0
    try:
        for end, (puts, client, _) in enumerate(requests, 1):
            if len(puts) == 1 and end < len(requests):
                continue
            calls, start = [(each.client, each.call) for each in requests[start:end]], end
            *singles, last = yield calls
            outcomes += singles
            if len(puts) > 1 and isinstance(last, Refused):
                outcomes += yield [(client, put.to_call()) for put in puts]
            else:
                outcomes += [last] * len(puts)
            if isinstance(error := outcomes[-1], CONNECTION_ERRORS):
                outcomes += [error for each in requests[end:] for _ in each.puts]
                return
    finally:
        for unsent in requests[start:]:
            unsent.call.interrupted()


#: The name of the step whose function is running, or "".
current_step: ContextVar[str] = ContextVar("raftd_step", default="")
_innermost: ContextVar[Block | None] = ContextVar("raftd_block", default=None)


class Block:
    """A running task or a batch: a block that collects the jobs of `put_on_success`.

    This is a class because contextlib cannot re-raise an exception that is a frozen dataclass.
    """

    def __init__(self) -> None:
        self.puts: list[Put] = []
        self.has_ended = False
        #: The step in which the block has begun, or "".
        self.step = current_step.get()
        self._outer = _innermost.get()
        #: The transactions around the running task. They are those of a test, and never commit.
        self._ignored: list[Transaction] = self._outer._ignored if self._outer else []

    def add(self, puts: list[Put]) -> None:
        self.puts += puts

    def add_on_commit(self, put: Put) -> None:
        """Add a job now, or when the transactions of Django that are open now have committed."""
        if transactions := self._find_transactions():
            put = put._replace(atomic_depth=count_blocks(transactions))
        call_after_commits(transactions, partial(self.add, [put]))

    async def send(self, puts: list[Put]) -> None:
        """Put jobs in their order, each of which can be rejected. Raises the first error."""
        requests = [
            _Request(run, await run[0].find_client(), run[0].to_call(run))
            for run in _split_runs(puts)
        ]
        outcomes: list[Any] = []
        with closing(_send_in_order(requests, outcomes)) as steps, suppress(StopIteration):
            calls = next(steps)
            while True:
                replies = (internal.call_async(client, call) for client, call in calls)
                calls = steps.send(await asyncio.gather(*replies, return_exceptions=True))
        self._check(puts, outcomes)

    def send_sync(self, puts: list[Put]) -> None:
        requests = [
            _Request(run, run[0].find_client_sync(), run[0].to_call(run))
            for run in _split_runs(puts)
        ]
        outcomes: list[Any] = []
        with closing(_send_in_order(requests, outcomes)) as steps, suppress(StopIteration):
            calls = next(steps)
            while True:
                calls = steps.send(internal.call_all(calls))
        self._check(puts, outcomes)

    def _check(self, puts: list[Put], outcomes: list[Any]) -> None:
        if errors := [outcome for outcome in outcomes if isinstance(outcome, BaseException)]:
            if (stored := len(outcomes) - len(errors)) and isinstance(errors[0], RaftdError):
                errors[0].add_note(f"{stored} of the {len(puts)} jobs of the batch have been put.")
            raise errors[0]
        for put, outcome in zip(puts, outcomes, strict=True):
            if not outcome.is_new:
                self.duplicate_found(put, outcome.id)

    def duplicate_found(self, put: Put, id: int) -> None:
        """Tell the running task, if any, that a put has created no job because of the job `id`."""
        if self._outer is not None:
            self._outer.duplicate_found(put, id)

    def _find_transactions(self) -> list[Transaction]:
        return [each for each in find_transactions() if each not in self._ignored]

    def _open(self) -> None:
        _innermost.set(self)

    def _close(self) -> None:
        self.has_ended = True
        if _innermost.get() is self:  # a generator can be closed in another context
            _innermost.set(self._outer)


def find_block() -> Block:
    """Return the block that `put_on_success` adds its job to. Raises RuntimeError."""
    if (block := _innermost.get()) is None:
        raise RuntimeError(
            "put_on_success() requires a task that a worker is running, or `with app.batch()`; "
            "in a test, use raftd.testing.run_tasks"
        )
    if block.has_ended:
        raise RuntimeError(
            "put_on_success() requires a task or a batch that has not ended; in code that outlives "
            "its block, such as a background task, use put()"
        )
    return block


class _BatchBlock(Block):
    """One use of a `Batch`. It outlives its block if a transaction commits later."""

    def __init__(self) -> None:
        super().__init__()
        #: The receiver of the jobs that are committed after the others have left this block.
        self._forward: Callable[[list[Put]], object] | None = None
        #: The block discards the jobs that have fewer `atomic` blocks around them.
        self._min_depth: float = 0
        self._open()

    def add(self, puts: list[Put]) -> None:
        (self._forward or super().add)([put for put in puts if put.atomic_depth >= self._min_depth])

    def end(self, has_failed: bool) -> list[Put]:
        """End the block, and return the jobs to put now.

        A failure does not undo the inner `atomic` blocks that have succeeded, so their jobs stay.
        """
        self._close()
        outer, transactions = self._outer, self._find_transactions()
        if has_failed:
            self.puts = [put for put in self.puts if put.atomic_depth]
            self._min_depth = count_blocks(transactions) + 1 if transactions else inf
        # A later attempt skips a step, so the jobs of a step cannot wait for a batch around it.
        if isinstance(outer, _BatchBlock) and not outer.has_ended and outer.step == self.step:
            self._forward = outer.add
            outer.add(self.puts)
            return []
        if transactions:
            # Django calls this after the callbacks that add the jobs.
            call_after_commits(transactions, partial(self.send_sync, self.puts))
            return []
        self._forward = self.send_sync  # async code cannot see the transaction of its caller
        return self.puts


class Batch:
    """The context manager of `App.batch`, for `with` and `async with`."""

    def __enter__(self) -> None:
        self._block = _BatchBlock()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._block.send_sync(self._block.end(has_failed=kind is not None))

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self._block.send(self._block.end(has_failed=kind is not None))
