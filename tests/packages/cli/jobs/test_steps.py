"""The commands for a job with steps, with a real node."""

from raftd.client import Client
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
    assert "a kick does not end that wait" in raftd(f"kick --job {id}").stderr
    run_tasks(app.url, app)
    assert "must be JSON" in raftd(f"signal {id} approval yes", 2).stderr
    raftd(f"""signal {id} approval '"yes"'""")
    assert "has already ended" in raftd(f"""signal {id} approval '"no"'""", 1).stderr
    run_tasks(app.url, app, raise_errors=False)
    report = " ".join(raftd(f"job {id}").output.split())
    assert all(text in report for text in ("approval wait received", "ship step failed"))


def test_mailbox_is_filled_and_repaired(raftd, cluster, tube):
    id = int(raftd(f"put {tube} x").output)
    for value in 1, 1, 2:
        raftd(f"signal {id} inbox {value} --repeats --key event-{value}")
    assert "another value" in raftd(f"signal {id} inbox 3 --key event-1", 1).stderr
    assert "requires --replace" in raftd(f"signal {id} inbox 3 --number 2", 2).stderr
    assert "neither dead nor buried" in raftd(f"signal {id} inbox 3 --replace", 1).stderr
    with Client(url(cluster)) as queue:
        queue.reserve(tube).bury()
        raftd(f"signal {id} inbox 3 --replace --number 2")
        assert [each.body for each in queue.checkpoints(id)] == [b"", b"1", b"3"]


def test_steps_are_read_and_a_key_lasts(raftd, cluster, tube):
    _, id = start_order(cluster, tube)
    assert raftd(f"read {id} charge{ESCAPE}").output == '"paid"\n'
    assert raftd(f"read {id} charge{ESCAPE} --after 1 --wait 0.05").output == ""
    put = f"put {tube} x --unique order --until forgotten"
    assert "retain_s" in raftd(put, 1).stderr
    raftd(f"tube set {tube} retain_s=60")
    id = int(raftd(put).output)
    raftd(f"cancel {id}")
    assert (int(raftd(put).output), raftd(f"read {id} a --follow").output) == (id, "")
    assert "cancelled" in raftd(f"job {id}").output
