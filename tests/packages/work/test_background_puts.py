"""A job is done only if the puts that it has begun in the background are stored."""

import asyncio
from contextlib import suppress

import pytest

from raftd.client import TubeFull
from raftd.tasks import App
from raftd.testing import run_tasks


async def forget(put):
    asyncio.ensure_future(put)  # noqa: RUF006 - the mistake under test


async def forget_until_it_has_ended(put):
    await asyncio.wait([asyncio.ensure_future(put)])


async def catch(put):
    with suppress(TubeFull):
        await put


async def catch_in_the_background(put):
    await forget(catch(put))


async def gather(put):
    await asyncio.gather(put, return_exceptions=True)


@pytest.mark.parametrize("has_successor", [False, True])
@pytest.mark.parametrize(
    ("start", "outcome"),
    [
        (forget, "failed"),
        (forget_until_it_has_ended, "failed"),
        (catch, "done"),
        (catch_in_the_background, "done"),
        (gather, "done"),
    ],
)
def test_rejected_put_fails_its_job_unless_it_is_handled(
    start, outcome, has_successor, queue, workers
):
    app, other = App(workers.tube, url=workers.url), App(f"{workers.tube}.other", url=workers.url)

    @other.task
    def full() -> None: ...

    @other.task
    def successor() -> None: ...

    @app.task
    async def order() -> None:
        if has_successor:
            successor.put_on_success()
        await start(full.put())

    queue.set_policy(full.tube, {"max_jobs": 1})
    queue.put(full.tube, "{}")
    id = queue.put(order.tube, "{}")
    (run,) = run_tasks(workers.url, app, raise_errors=False)
    assert (run.outcome, queue.peek(id) is None) == (outcome, outcome == "done")
    assert isinstance(run.error, TubeFull) == (outcome == "failed")
