"""A Celery sender, worker and reader that runs with the clients of any version.

It reads one command per line, and answers with one line of JSON. The first argument is the URL.
"""

import json
import sys

import celery
from celery.app.task import Context

app = celery.Celery(broker=sys.argv[1], backend=sys.argv[1])


def send_task():
    return app.send_task("task", [1]).id


def send_chord(size):
    members = [app.signature("member", [number]) for number in range(size)]
    return celery.chord(members, app.signature("callback"), app=app).delay().id


def work():
    """Finish the next task with its argument as the result. Return its name, or None."""
    with app.connection() as connection:
        message = connection.default_channel.basic_get("celery", no_ack=True)
    if message is None:
        return None
    args, _, embedded = message.payload
    request = Context(message.headers, args=args, **embedded)
    app.backend.mark_as_done(request.id, args[0], request)
    return request.task


def start(id):
    app.backend.mark_as_started(id)


def get(id):
    """Return a result. Answer with each earlier state as well."""

    def state_changed(meta):
        if meta["status"] != "SUCCESS":
            answer(meta["status"])

    return app.AsyncResult(id).get(timeout=20, on_message=state_changed)


def state(id):
    return app.AsyncResult(id).state


def answer(value):
    print(json.dumps(value), flush=True)


if __name__ == "__main__":
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        answer(globals()[name](*arguments))
