"""The limits, the priorities and the shared clients of the frameworks' brokers."""

import os
from collections import defaultdict
from threading import Event
from weakref import WeakSet

from raftd.client.blocking import Client
from raftd.client.calls import arguments
from raftd.client.calls.puts import PRIORITY
from raftd.common.limits import MAX_COPIED_BYTES, MAX_CREDIT

#: Maximum prefetch count and concurrency of a consumer.
MAX_PREFETCH = MAX_CREDIT
#: Time to run of a task. Session expiration already detects failed workers. A short value would
#: only make tasks run twice whose workers are stalled, and cannot touch their jobs.
TASK_TTR_S = 86_400
#: Seconds for which a worker may be stalled, for example by a task that holds the GIL. Nodes detect
#: a dead worker by its closed socket or with TCP keepalive.
SILENCE_LIMIT_S = TASK_TTR_S
#: The same for a process that runs no tasks itself. Behind a proxy, which answers the keepalive
#: probes, only this limit shows that its machine has failed.
_SHORT_SILENCE_LIMIT_S = 120
#: Seconds after which a worker that may not reserve jobs subscribes again.
REFUSED_RETRY_S = 3.0
#: Amount subtracted from the job priority for each level of message priority.
_PRIORITY_STEP = 1_000
#: Maximum number of connections or consumers per client. A client can have 16 subscriptions, and
#: each connection may need two.
_USERS_PER_CLIENT = 8

#: The exchanges for Celery's monitoring events.
event_exchanges = {"celeryev"}
#: Set in a Celery worker before it connects. Forked pool processes inherit it.
celery_worker_created = Event()
#: Set in the main process of a Celery worker, which reports the start of each task.
celery_worker_started = Event()
#: The id of the main process of Celery's prefork pool. Tasks can stall only its child processes.
supervising_pids: set[int] = set()
#: The connections and consumers that share each client, by URL and client number.
_users: defaultdict[tuple[str | None, int], WeakSet[object]] = defaultdict(WeakSet)


def to_priority(level: int | None) -> int:
    """Convert a message priority, where higher levels run first, to a job priority."""
    return PRIORITY - _PRIORITY_STEP * (level or 0)


def check_ttl(ttl_s: float | None) -> float | None:
    """Return the time to live of a result. Raises Refused if it is invalid."""
    arguments.positive_milliseconds("result_ttl", ttl_s)
    return ttl_s


def count_allowed_copies(body: bytes) -> int:
    """Return the number of copies of `body` that fit in one put."""
    return MAX_COPIED_BYTES // len(body)


def shared_client(url: str | None, number: int = 0) -> Client:
    limit_s = _SHORT_SILENCE_LIMIT_S if os.getpid() in supervising_pids else SILENCE_LIMIT_S
    return Client.shared(url, number, silence_limit=limit_s)


def acquire_client(url: str | None, user: object) -> Client:
    """Return a shared client with spare capacity for `user`, a connection or consumer."""
    number = 0
    while True:
        # Add first and check afterwards, to avoid a lock that could be held during a fork.
        users = _users[url, number]
        users.add(user)
        if len(users) <= _USERS_PER_CLIENT:
            return shared_client(url, number)
        users.discard(user)
        number += 1


def release_client(user: object) -> None:
    for users in list(_users.values()):
        users.discard(user)
