"""The round trips for sending many tasks, as in `docs/start/performance.md`."""

import pytest

celery = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")
pytest.importorskip("dramatiq", reason="requires Dramatiq: pip install '.[dramatiq]'")

from kombu import pools  # noqa: E402

from raftd.client import Client  # noqa: E402
from raftd.client.brokers import batches  # noqa: E402
from tests.clusters.frameworks import fan_outs  # noqa: E402
from tests.lab.round_trips.harness import SimClient  # noqa: E402


@pytest.fixture
def app(world, monkeypatch):
    monkeypatch.setattr(batches, "monotonic", world.scheduler.seconds)
    pools.reset()  # their connections have the clients of other tests
    client = SimClient(world)
    monkeypatch.setattr(Client, "shared", lambda *arguments, **options: client)
    with celery.Celery(broker=world.url, backend=world.url, set_as_current=False) as app:
        yield app
    pools.reset()


@pytest.mark.extended
@pytest.mark.parametrize("send", fan_outs.GROUPS)
def test_group(world, app, send):
    send(app, 1)  # declares the queue
    for size in (2, 64):
        with world.expect("send a group, chunks, callbacks or a batch of up to 64 tasks"):
            send(app, size)


@pytest.mark.parametrize("send", fan_outs.CHORDS)
def test_chord(world, app, send):
    send(app, 1)
    for size in (2, 65):
        with world.expect("send a Celery chord of 2 to 65 tasks"):
            send(app, size)
