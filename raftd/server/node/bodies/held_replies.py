"""Hold back replies until their bodies have been loaded, and keep each channel's order.

A job without an intact copy is withheld from its worker, and set aside through the log. A read
receives the job without its body.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from msgspec.structs import force_setattr

from raftd.protocol.schema import replies as r
from raftd.protocol.schema.commands import SetAside
from raftd.protocol.wire.client import JobInfo, JobsFound
from raftd.server.jobs.handlers.damaged_bodies import DAMAGE_ERROR
from raftd.server.jobs.model.job import StoredBody
from raftd.server.node.bodies.fetch_from_peer import BodyCopies
from raftd.server.node.gateway.ordered_channel import CommandQueue
from raftd.server.node.state import NodeState

_JOB_LISTS = (r.Jobs, JobsFound)


@dataclass(slots=True)
class _HeldReply:
    reply: Any
    send: Callable[[Any], None]
    missing_bodies: int
    has_withheld_jobs: bool = False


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

    def __init__(self, node: NodeState, copies: BodyCopies) -> None:
        #: The replies of each channel, in order.
        self.waiting: dict[CommandQueue, deque[_HeldReply]] = {}
        self._node = node
        self._gateway = node.gateway
        self._copies = copies

    def deliver[Reply](
        self, channel: CommandQueue, reply: Reply, send: Callable[[Reply], None]
    ) -> None:
        """Insert the missing bodies into `reply`, and pass it to `send` after all earlier replies.

        If a body has no intact copy, a `JobInfo` is marked, and a `Job` keeps its `StoredBody`.
        """
        jobs = find_jobs_without_body(reply)
        if not jobs and channel not in self.waiting:
            send(reply)
            return
        held = _HeldReply(reply, send, len(jobs))
        self.waiting.setdefault(channel, deque()).append(held)
        for job in jobs:
            self._copies.load(job.id, job.body, partial(self._body_loaded, channel, held, job))

    def _body_loaded(
        self, channel: CommandQueue, held: _HeldReply, job: Any, body: bytes | None
    ) -> None:
        if body is not None:
            force_setattr(job, "body", body)
        elif type(job) is r.Job or type(job) is r.Reserved:
            self._set_aside(channel, held, job)
        elif type(job) is JobInfo:
            for name, value in (("body", b""), ("is_damaged", True), ("error", DAMAGE_ERROR)):
                force_setattr(job, name, value)
        held.missing_bodies -= 1
        queue = self.waiting[channel]
        while queue and not queue[0].missing_bodies:
            held = queue.popleft()
            if channel.number not in self._gateway.sessions:
                continue
            reply = self._withhold(channel, held.reply) if held.has_withheld_jobs else held.reply
            if reply is not None:
                held.send(reply)
        if not queue:
            del self.waiting[channel]

    def _set_aside(self, channel: CommandQueue, held: _HeldReply, job: r.Job | r.Reserved) -> None:
        held.has_withheld_jobs = True
        request_id = held.reply.id if type(held.reply) is r.RequestReply else 0
        self._gateway.submit_own(SetAside(channel.number, job.id, job.token, request_id))

    def _withhold(self, channel: CommandQueue, reply: r.Reply) -> r.Reply | None:
        """Remove the jobs without a body from `reply`. Return what remains to be sent, if any."""
        content = reply.reply if type(reply) is r.RequestReply else reply
        if type(content) is r.Pushed:
            return None
        if type(content) is r.Jobs:
            content.jobs[:] = [job for job in content.jobs if type(job.body) is bytes]
            if content.jobs:
                return reply
        return channel.repeat_reserve(reply)
