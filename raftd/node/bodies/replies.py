"""Hold back replies until their bodies have been loaded, and keep each channel's order."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import force_setattr

from raftd.jobs.model import StoredBody
from raftd.node.bodies.copies import BodyCopies
from raftd.node.gateway.batches import Gateway
from raftd.node.gateway.ordered_channel import CommandQueue
from raftd.schema import replies as r
from raftd.wire.client import JobsFound

_JOB_LISTS = (r.Jobs, JobsFound)


@dataclass(slots=True)
class _HeldReply:
    send: Callable[[], None]
    missing_bodies: int


def find_jobs_without_body(reply: Any) -> list[Any]:
    """Return the structs in a reply, or in the result of a query, whose `body` is on disk.

    Such a struct also has the job's `id`. It is the reply itself, its `job`, or one of its `jobs`.
    It must not be part of the state.
    """
    if type(reply) is r.RequestReply:
        reply = reply.reply
    jobs = reply.jobs if type(reply) in _JOB_LISTS else [getattr(reply, "job", reply)]
    return [job for job in jobs if type(getattr(job, "body", None)) is StoredBody]


class HeldReplies:
    """The replies that wait for a body, or behind a reply that does."""

    def __init__(self, gateway: Gateway, copies: BodyCopies) -> None:
        #: The replies of each channel, in order.
        self.waiting: dict[CommandQueue, deque[_HeldReply]] = {}
        self._gateway = gateway
        self._copies = copies

    def deliver(self, channel: CommandQueue, reply: object, send: Callable[[], None]) -> None:
        """Insert the missing bodies into `reply`, and call `send` after all earlier replies.

        If a body is unavailable, close the connection instead, which releases its jobs.
        """
        jobs = find_jobs_without_body(reply)
        if not jobs and channel not in self.waiting:
            send()
            return
        held = _HeldReply(send, len(jobs))
        self.waiting.setdefault(channel, deque()).append(held)
        for job in jobs:
            self._copies.load(job.id, job.body, partial(self._body_loaded, channel, held, job))

    def _body_loaded(
        self, channel: CommandQueue, held: _HeldReply, job: Any, body: bytes | None
    ) -> None:
        if body is None:
            self._gateway.abandon(channel)
        force_setattr(job, "body", body)
        held.missing_bodies -= 1
        queue = self.waiting[channel]
        while queue and not queue[0].missing_bodies:
            send = queue.popleft().send
            if channel.number in self._gateway.sessions:
                send()
        if not queue:
            del self.waiting[channel]
