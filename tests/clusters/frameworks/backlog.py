"""A workflow of two steps with results, in an application of each framework.

Each step appends its name to the file `ran` in the current directory.
"""

import asyncio
import os
from importlib import import_module
from itertools import count

from raftd.client import TubeFull

PAYLOAD = "x" * 2_000
CHORD_MEMBERS = 5
#: A second tube of Celery's worker. A test pauses it to keep a chord unfinished.
LAST_MEMBERS = "last"


def work(name, payload):
    with open("ran", "a") as file:
        file.write(f"{name}\n")
    return payload


def create_celery(url):
    from celery import Celery, chord

    app = Celery(broker=url, backend=url, task_acks_late=True, task_track_started=True)

    @app.task(name="step")
    def step(payload, name):
        return work(name, payload)

    def send(name):
        if name.endswith("-0"):
            members = [step.s("", f"{name}.member{n}") for n in range(CHORD_MEMBERS)]
            chord(members, step.s(f"{name}.callback")).delay()
        (step.s(PAYLOAD, f"{name}.1") | step.s(f"{name}.2")).delay()

    return app, send


def create_dramatiq(url):
    import dramatiq
    from dramatiq.results import Results

    from raftd.dramatiq import RaftdBroker, RaftdResultBackend

    broker = RaftdBroker(url)
    broker.add_middleware(Results(backend=RaftdResultBackend(url), store_results=True))
    step = dramatiq.actor(work, broker=broker, queue_name="dramatiq")

    def send(name):
        steps = [step.message(f"{name}.1", PAYLOAD), step.message(f"{name}.2")]
        dramatiq.pipeline(steps, broker=broker).run()

    return broker, send


def create_taskiq(url):
    from raftd.taskiq import RaftdBroker, RaftdResultBackend

    broker = RaftdBroker(url, prefetch=4).with_result_backend(RaftdResultBackend(url))

    @broker.task("step")
    async def step(name, payload):
        if name.endswith(".1"):
            await step.kiq(name.replace(".1", ".2"), payload)
        return work(name, payload)

    return broker, lambda name: asyncio.run(step.kiq(f"{name}.1", PAYLOAD))


def create_django(url):
    import django

    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.clusters.frameworks.shop.settings"
    django.setup()
    step = import_module("tests.clusters.frameworks.shop.tasks").step
    return None, lambda name: step.enqueue(f"{name}.1", PAYLOAD)


#: Functions that return an application, and a function that starts a workflow. Django is last,
#: because Celery reacts to its settings.
CREATE = {
    "celery": create_celery,
    "dramatiq": create_dramatiq,
    "taskiq": create_taskiq,
    "django": create_django,
}


def produce(rounds):
    """Start workflows in each framework until a put is rejected. Print their names."""
    senders = {name: create(os.environ["RAFTD_URL"])[1] for name, create in CREATE.items()}
    for number in count() if rounds is None else range(rounds):
        for framework, send in senders.items():
            try:
                send(f"{framework}-{number}")
            except Exception as error:
                if not isinstance(error.__cause__ or error, TubeFull):
                    raise
                return
            print(f"{framework}-{number}")


if framework := os.environ.get("BACKLOG_FRAMEWORK"):
    app, _ = CREATE[framework](os.environ["RAFTD_URL"])
