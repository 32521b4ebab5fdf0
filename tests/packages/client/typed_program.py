"""A program with type annotations, which mypy checks as strictly as programs of users.

Nothing runs it: an expression of type `Any`, or of another type than asserted, fails mypy.
"""

# mypy: disallow-any-expr, disallow-any-generics, disallow-untyped-calls, disallow-untyped-defs
# mypy: strict-equality, warn-return-any, enable-error-code="union-attr,index,arg-type,misc"
# mypy: enable-error-code="operator,assignment,return-value,call-overload,var-annotated"
# mypy: enable-error-code="list-item,dict-item,type-var"

from collections.abc import AsyncIterator, Iterator
from datetime import datetime
from typing import assert_type

from twisted.internet.defer import Deferred

from raftd.client import (
    AsyncClient,
    AsyncJob,
    AsyncJobs,
    Client,
    Job,
    JobInfo,
    JobResult,
    Jobs,
    LostReservation,
    NotFound,
    Retry,
    ScheduleInfo,
    Selection,
    Stats,
    TubePolicy,
    TwistedClient,
    TwistedJob,
    TwistedJobs,
    UniquePutResult,
)
from raftd.work import Bury, Snooze


def use_threads() -> None:
    with Client("raftd://127.0.0.1", retry=Retry(jitter=0), timeout=5) as queue:
        assert_type(queue.put("mail", "hello", key="order-17"), int)
        assert_type(queue.put_many("mail", ["a", b"b"]), list[int])
        assert_type(queue.put_unique("mail", "a", "report", until="reserved"), UniquePutResult)
        assert_type(queue.reserve("mail", timeout=10), Job | None)
        assert_type(queue.reserve_many("mail", count=5), list[Job])
        assert_type(queue.jobs("mail", prefetch=5), Jobs)
        for job in queue.jobs("mail"):
            with job:
                assert_type((job.id, job.token, job.tube), tuple[int, int, str])
                assert_type((job.body, job.text, job.attempts), tuple[bytes, str, int])
                assert_type((job.priority, job.ttr, job.lost), tuple[int, float, bool])
        try:
            queue.delete(id=5, token=7)
        except (LostReservation, NotFound) as error:
            assert_type(str(error), str)
        assert_type(queue.peek(5), JobInfo | None)
        assert_type(queue.result(5), JobResult | None)
        assert_type(queue.stats("mail"), Stats | None)
        assert_type(queue.tubes(), Iterator[Stats])
        assert_type(queue.set_policy("mail", {"max_attempts": 3}), int)
        assert_type(queue.policy("mail"), TubePolicy | None)
        assert_type(queue.count_dead("mail"), tuple[int, Selection])
        for schedule in queue.schedules():
            assert_type((schedule.next, schedule.put), tuple[datetime | None, int])
        assert_type(queue.last_error, str)


async def use_asyncio() -> None:
    async with AsyncClient() as queue:
        assert_type(await queue.put("mail", "hello"), int)
        assert_type(await queue.reserve("mail"), AsyncJob | None)
        assert_type(await queue.reserve_many("mail", count=5), list[AsyncJob])
        assert_type(queue.jobs("mail"), AsyncJobs)
        async for job in queue.jobs("mail"):
            async with job:
                assert_type(job.text, str)
        await queue.release(5, 7, delay=1.5)
        assert_type(await queue.peek(id=5), JobInfo | None)
        assert_type(queue.schedules(), AsyncIterator[ScheduleInfo])


def use_twisted() -> None:
    queue = TwistedClient()
    queue.startService()
    assert_type(queue.put("mail", "hello"), Deferred[int])
    assert_type(queue.reserve("mail"), Deferred[TwistedJob | None])
    assert_type(queue.reserve_many("mail", count=5), Deferred[list[TwistedJob]])
    assert_type(queue.jobs("mail"), TwistedJobs)
    assert_type(queue.jobs("mail").get(), Deferred[TwistedJob])
    assert_type(queue.bury(id=5, token=7), Deferred[None])
    assert_type(queue.schedule("mail"), Deferred[ScheduleInfo | None])
    assert_type(queue.stopService(), Deferred[None])


def work(job: Job) -> None:
    """A function for `raftd work`."""
    if job.attempts > 5:
        raise Bury("no such address")
    raise Snooze(60)
