"""A kombu transport that lets Celery use raftd as its broker.

    connection = kombu.Connection("raftd://a,b,c:11301")

Celery applications call `raftd.celery.configure` instead.

A queue is a tube, and a message is a job. The binding of a queue to an exchange is stored as an
empty declared tube, `kombu;EXCHANGE;ROUTING-KEY;QUEUE`.

Read the files in this order:

1. `names.py` and `messages.py`: the conversion to tubes and jobs.
2. `channel.py`: publishing, consuming and declaring.
3. `batch.py`: the messages of `Producer.batch`.
4. `bindings.py`: the lookup of an exchange's bindings.
5. `routes.py`: the declarations that a publisher repeats in a new session.
6. `events.py`: monitoring events, which must not block a worker.
7. `transport.py`: the connection, and the wait for messages.
"""

from importlib import import_module
from importlib.util import find_spec

from raftd.client.brokers.versions import check_imports

with check_imports("kombu"):
    from raftd.kombu.channel import Channel, QoS
    from raftd.kombu.names import from_tube, to_tube
    from raftd.kombu.transport import Transport

    import_module("raftd.client.brokers.kombu_plugin")  # even if raftd has no package metadata

__all__ = ["Channel", "QoS", "Transport", "from_tube", "to_tube"]

if find_spec("celery") is not None:  # kombu can be used without Celery
    import_module("raftd.celery")
