"""Dramatiq with its default middleware and a result backend."""

import dramatiq
from dramatiq.results import Results

from raftd.dramatiq import RaftdBroker, RaftdResultBackend
from tests.endings.programs.common import LIMIT_S, TUBE, URL, run

broker = RaftdBroker(URL)
broker.add_middleware(Results(backend=RaftdResultBackend(URL), store_results=True))
dramatiq.set_broker(broker)


def requeue():
    raise dramatiq.Retry(delay=0)


@dramatiq.actor(queue_name=TUBE)
def work(name):
    return run(name, requeue)


def send(name):
    message = work.message_with_options(args=(name,))
    if name == "hang":
        message.options["time_limit"] = LIMIT_S * 1000
    broker.enqueue(message.copy(actor_name="unknown") if name == "unknown" else message)
