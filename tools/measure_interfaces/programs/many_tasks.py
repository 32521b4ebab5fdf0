"""Applications such as `many_tasks:app500`, with that number of tasks."""

from functools import cache

from raftd.tasks import App


async def work() -> None: ...


@cache
def __getattr__(name: str) -> App:
    if not name.startswith("app"):
        raise AttributeError(name)
    app = App(name)
    for number in range(int(name.removeprefix("app"))):
        app.task(name=f"task{number}")(work)
    return app
