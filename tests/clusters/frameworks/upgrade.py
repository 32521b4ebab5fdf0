"""A client of the applications in `backlog.py`, which also runs with a released version of raftd.

`send NAME` starts a workflow in each framework, and records its tasks in the file `NAME.json`.
`read NAME ...` waits for the results of those tasks, and prints them as JSON.
"""

import asyncio
import json
import os
import sys
from importlib import import_module
from pathlib import Path

from raftd.testing.local_cluster import wait_for
from tests.clusters.frameworks.backlog import CREATE, LAST_MEMBERS

WAIT_S = 60


class CeleryClient:
    def __init__(self, app):
        self._app, self._step = app, app.tasks["step"]

    def send(self, name):
        return (self._step.s(name, f"{name}.1") | self._step.s(f"{name}.2")).delay().id

    def read(self, id):
        return self._app.AsyncResult(id).get(WAIT_S)


class ChordClient(CeleryClient):
    def send(self, name):
        from celery import chord

        members = [self._step.s(number, f"{name}.member{number}") for number in range(3)]
        members[-1].set(queue=LAST_MEMBERS)
        return chord(members, self._step.s(f"{name}.callback")).delay().id


class DramatiqClient:
    def __init__(self, broker):
        self._broker = broker

    def send(self, name):
        from dramatiq import pipeline

        step = self._broker.get_actor("work")
        steps = [step.message(f"{name}.1", name), step.message(f"{name}.2")]
        return pipeline(steps, broker=self._broker).run().messages[-1].message_id

    def read(self, id):
        message = self._broker.get_actor("work").message().copy(message_id=id)
        backend = self._broker.get_results_backend()
        return message.get_result(backend=backend, block=True, timeout=WAIT_S * 1000)


class TaskiqClient:
    def __init__(self, broker):
        self._broker = broker

    def send(self, name):
        return asyncio.run(self._broker.find_task("step").kiq(f"{name}.1", name)).task_id

    def read(self, id):
        from taskiq import AsyncTaskiqTask

        task = AsyncTaskiqTask(id, self._broker.result_backend)
        return asyncio.run(task.wait_result(timeout=WAIT_S)).return_value


class DjangoClient:
    def __init__(self):
        self._step = import_module("tests.clusters.frameworks.shop.tasks").step

    def send(self, name):
        return self._step.enqueue(f"{name}.1", name).id

    def read(self, id):
        wait_for(lambda: self._step.get_result(id).is_finished, WAIT_S, f"the task {id}")
        return self._step.get_result(id).return_value


def create_clients(url):
    apps = {framework: create(url)[0] for framework, create in CREATE.items()}
    return {
        "celery": CeleryClient(apps["celery"]),
        "chord": ChordClient(apps["celery"]),
        "dramatiq": DramatiqClient(apps["dramatiq"]),
        "taskiq": TaskiqClient(apps["taskiq"]),
        "django": DjangoClient(),
    }


def main(command, *names):
    clients, results = create_clients(os.environ["RAFTD_URL"]), {}
    for name in names:
        file = Path(f"{name}.json")
        if command == "send":
            ids = {kind: client.send(f"{name}-{kind}") for kind, client in clients.items()}
            file.write_text(json.dumps(ids))
        else:
            ids = json.loads(file.read_text())
            results[name] = {kind: clients[kind].read(id) for kind, id in ids.items()}
    print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
