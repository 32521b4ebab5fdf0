"""Let the next job of a `prefork` process arrive while the process stores its result.

Otherwise, the process would be idle for two commits in sequence: that of the result, and that of
the delete with the next delivery. A process therefore announces that its task has returned, and the
main process reserves one more job. The channel keeps that job from Celery until a process is free,
so a worker that stops releases it at once, and a crash counts no failure against it.

The other pools run tasks in the main process. A task that starts early there could kill the worker
before the previous delete has been sent.
"""

import atexit
import socket
import struct
from contextlib import suppress

lazy from celery.worker.consumer import Consumer

#: Minimum running time of a task in seconds. With shorter tasks, CPU time limits the worker, and
#: an announcement would add to it.
_MIN_RUN_S = 0.01
#: Maximum time in seconds from the announcement to the end of the task. The application's hooks
#: run after the result is stored, and the result can lack room.
_MAX_WAIT_S = 0.25
_JOB_ID = struct.Struct("Q")

#: The reading and the writing socket. Forked processes inherit them, and spawned ones have none.
_sockets: list[socket.socket] = []


def open_sockets() -> None:
    """Create the sockets, before the pool forks."""
    if not _sockets:
        _sockets.extend(socket.socketpair())
        for each in _sockets:
            each.setblocking(False)
            atexit.register(each.close)


def announce_end(job_id: int, run_s: float) -> None:
    """Tell the main process that the task of a job has returned after `run_s` seconds."""
    if _sockets and run_s >= _MIN_RUN_S:
        with suppress(OSError):  # the buffer is full if the main process does not listen
            _sockets[1].send(_JOB_ID.pack(job_id))


def listen(consumer: Consumer) -> None:
    """Receive the announcements in the worker's event loop, which is reset with each connection."""
    if _sockets and consumer.hub and _sockets[0].fileno() not in consumer.hub.readers:
        consumer.hub.add_reader(_sockets[0], _announcements_arrived, consumer)


def _announcements_arrived(consumer: Consumer) -> None:
    with suppress(BlockingIOError):  # workers in the same process share the sockets
        for (job_id,) in _JOB_ID.iter_unpack(_sockets[0].recv(512 * _JOB_ID.size)):
            channel = consumer.task_consumer and consumer.task_consumer.channel
            if channel and (tag := channel.expect_end(job_id)):
                consumer.hub.call_later(_MAX_WAIT_S, channel.stop_expecting_end, tag)
