"""The commands for a job with steps, with a real node."""

from __future__ import annotations

from raftd.tasks import App, Signal, step_sync
from raftd.testing import run_tasks
from tests.packages.client.harness import url

ESCAPE = "\x1b[2J"


def start_order(cluster, name):
    app = App(name, url=url(cluster))

    @app.task(max_attempts=1)
    def order() -> None:
        step_sync(f"charge{ESCAPE}", lambda: "paid")
        step_sync("ship", int, Signal("approval", str).wait_sync())

    id = order.put_sync().id
    run_tasks(app.url, app)
    return app, id


def test_job_shows_its_steps_and_receives_a_signal(raftd, cluster, tube):
    app, id = start_order(cluster, tube)
    assert f"{id} awaits signal:approval" in " ".join(raftd(f"jobs {tube}.order").output.split())
    report = " ".join(raftd(f"job {id}").output.split())
    assert all(text in report for text in ("charge?[2J step done", "approval wait waiting"))
    assert " left " not in report  # the wait has no timeout
    assert "must be JSON" in raftd(f"signal {id} approval yes", 2).stderr
    raftd(f"""signal {id} approval '"yes"'""")
    assert "has already ended" in raftd(f"""signal {id} approval '"no"'""", 1).stderr
    run_tasks(app.url, app, raise_errors=False)
    report = " ".join(raftd(f"job {id}").output.split())
    assert all(text in report for text in ("approval wait received", "ship step failed"))
