"""Finding the finished jobs of a task."""

import asyncio

import pytest

from raftd.client import NotFound
from raftd.tasks import App
from raftd.testing import run_tasks

pytestmark = pytest.mark.slow


@pytest.fixture
def app(app):
    return App(app.name, url=app.url, history=True)


def test_finished_job_is_found_by_its_key_and_by_a_search(app):
    @app.task
    def export(order: int) -> str:
        return f"order-{order}.csv"

    for order in 7, 8:
        export.using(unique=f"order-{order}").put_sync(order)
    run_tasks(app.url, app)
    job = export.find_sync("order-7")
    assert (job.status_sync().state, job.status_sync().result) == ("done", "order-7.csv")
    assert job.info_sync().json == {"order": 7}
    assert export.find_sync("order-9") is None
    (newest,) = export.search_sync(1, outcome="done", newest_first=True)
    assert newest.unique == "order-8"

    async def read():
        found = await export.search(outcome="any", body='"order":7')
        return [each.id for each in found], (await (await export.find("order-7")).info()).outcome

    assert asyncio.run(read()) == ([job.id], "done")


def test_task_can_decline_the_history_of_its_application(app):
    @app.task(history=False)
    def reset_password(token: str) -> None: ...

    job = reset_password.put_sync("secret")
    run_tasks(app.url, app)
    assert job.status_sync().state == "done"
    with pytest.raises(NotFound):
        job.info_sync()
