"""The tasks of the shop in Celery, Dramatiq and Taskiq. Each has two steps, with results.

A worker's application is `app`, which `$SHOP_WORKER` selects.
"""

import os
import time
import zlib

from tests.clusters.application.records import running

#: Seconds for which results are kept.
RESULT_TTL_S = 120
INVOICE_BYTES = 1_000


def create_invoice(step):
    """Return the result of a step, which differs from that of each other step."""
    return f"invoice for {step} ".ljust(INVOICE_BYTES, "x")


def summarize(value):
    """Return a short text that identifies a result."""
    return f"{value!r:.60} ({zlib.crc32(repr(value).encode()):08x})"


def work(step):
    with running(step):
        time.sleep(0.005)
    return create_invoice(step)


def create_celery(url):
    from celery import Celery

    app = Celery(broker=url, backend=url, task_acks_late=True, result_expires=RESULT_TTL_S)
    app.conf.task_reject_on_worker_lost = True

    @app.task(name="step", shared=False)
    def task(earlier_result, step):
        return [work(step), summarize(earlier_result)]

    return app


def create_dramatiq(url):
    import dramatiq
    from dramatiq.results import Results

    from raftd.dramatiq import RaftdBroker, RaftdResultBackend

    broker = RaftdBroker(url)
    backend = RaftdResultBackend(url)
    broker.add_middleware(
        Results(backend=backend, store_results=True, result_ttl=RESULT_TTL_S * 1000)
    )
    dramatiq.actor(work, broker=broker, queue_name="dramatiq")
    return broker


def create_taskiq(url):
    from raftd.taskiq import RaftdBroker, RaftdResultBackend

    broker = RaftdBroker(url, prefetch=4)
    broker.with_result_backend(RaftdResultBackend(url, result_ttl=RESULT_TTL_S))

    @broker.task("step")
    async def task(step):
        with running(step):
            if step.endswith("/1"):
                await task.kiq(step.replace("/1", "/2"))
        return create_invoice(step)

    return broker


CREATE = {"celery": create_celery, "dramatiq": create_dramatiq, "taskiq": create_taskiq}

if create := CREATE.get(os.environ.get("SHOP_WORKER", "").partition("-")[0]):
    app = create(os.environ["RAFTD_URL"])
