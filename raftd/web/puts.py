"""Putting jobs (`POST /v1/tubes/{tube}/jobs`)."""

from __future__ import annotations

from hashlib import sha256
from time import time
from typing import Annotated, Any

import msgspec

from raftd.jobs import commands as c
from raftd.jobs import operations
from raftd.jobs import replies as r
from raftd.jobs.machine import StateMachine
from raftd.jobs.rights import Right
from raftd.limits import (
    MAX_HTTP_BODY_BYTES,
    MAX_KEY_LENGTH,
)
from raftd.web import shapes as s
from raftd.web.base import QueueApi
from raftd.web.problems import Rejected
from raftd.web.routes import RAW, BadRequest, RoutedCall, convert, route

Key = Annotated[
    str, msgspec.Meta(min_length=1, max_length=MAX_KEY_LENGTH, pattern=r"^[!-~]+$(?!\n)")
]
_PUT_PROBLEMS = (
    "bad-job",
    "older-node",
    "job-too-large",
    "tube-full",
    "key-reused",
    "draining",
    "outcome-unknown",
)
_FINGERPRINT_BYTES = 16
_FIRST_JOB_ID = {"id": "$response.body#/ids/0"}
_PUT_LINKS: dict[str, dict[str, Any]] = {
    **{
        name: {"parameters": _FIRST_JOB_ID}
        for name in ("show_job", "delete", "kick_job", "history")
    },
    "reserve": {"requestBody": {"tubes": ["$request.path.tube"]}},
}


class _RawJob(msgspec.Struct, kw_only=True):
    """The headers of a job with a raw body."""

    priority: s.Priority | msgspec.UnsetType = msgspec.field(
        default=msgspec.UNSET, name="Raftd-Priority"
    )
    delay_s: s.Delay = msgspec.field(default=0, name="Raftd-Delay")
    ttr_s: s.TimeToRun | msgspec.UnsetType = msgspec.field(default=msgspec.UNSET, name="Raftd-TTR")


_RAW_HEADERS = [item.encode_name for item in msgspec.structs.fields(_RawJob)]


class PutApi(QueueApi):
    """The put endpoint."""

    @route(
        "POST",
        "/v1/tubes/{tube}/jobs",
        answer=s.Stored,
        status=201,
        also=(200,),
        body=s.NewJobs,
        raw=_RawJob,
        key=Key,
        problems=_PUT_PROBLEMS,
        links=_PUT_LINKS,
    )
    async def _put(self, request: RoutedCall) -> s.Stored | None:
        """Put one or more jobs atomically."""
        key, jobs, unique = self._parse_put(request)
        tube = request.parts["tube"]
        fingerprint = _fingerprint(tube, jobs, request.body) if key else b""
        if self._counters.draining:
            reply = await self._find_repeated(request, key, fingerprint)
        elif unique is not None:
            reply = await self._command(
                request, c.PutUnique, tube, jobs[0], unique, key, fingerprint
            )
        elif key or len(jobs) > 1:
            reply = await self._command(request, c.PutMany, tube, jobs, key, fingerprint)
        else:  # the cheapest command to apply
            reply = await self._command(request, c.Put, *msgspec.structs.astuple(jobs[0]), tube)
        match reply:
            case r.Inserted():
                return s.Stored([reply.id])
            case r.InsertedMany():
                ids = list(range(reply.first, reply.first + reply.count))
                if not reply.is_repeat:
                    return s.Stored(ids)
                if unique is not None:  # return the existing job's id
                    request.call.reply_json(200, s.Stored(ids, exists=True))
                else:
                    request.call.reply_json(201, s.Stored(ids), {"Idempotency-Replayed": "true"})
                return None
            case r.KeyReused():
                raise Rejected("key-reused")
            case r.TubeFull():
                raise Rejected("tube-full", headers={"Retry-After": "1"})
            case r.JobTooBig():
                raise Rejected("job-too-large")
        raise Rejected("overloaded")

    async def _find_repeated(self, request: RoutedCall, key: str, fingerprint: bytes) -> object:
        """Return the reply to an earlier request with the same idempotency key.

        While this node is draining, it still replies to repeated requests. Raises Rejected for new
        requests.
        """

        def query(machine: StateMachine, now_ms: int) -> object:
            if not request.permissions.allows(Right.PUT, request.parts["tube"]):
                return r.NotAuthorized()
            return machine.keys.reply(key, fingerprint, now_ms)

        reply = await self._read(request, query) if key else None
        if reply is None:
            raise Rejected("draining")
        return reply

    def _parse_put(
        self, request: RoutedCall
    ) -> tuple[str, list[c.NewJob], operations.Unique | None]:
        """Return the idempotency key, the jobs and the unique key in the request. Raises
        BadRequest."""
        tube: str = request.parts["tube"]
        unique: operations.Unique | None = None
        raw_key = request.call.header("Idempotency-Key")
        key = convert(raw_key, Key, "Idempotency-Key") if raw_key is not None else ""
        if isinstance(request.body, bytes):
            headers = {
                name: value
                for name in _RAW_HEADERS
                if (value := request.call.header(name)) is not None
            }
            raw = convert(headers, _RawJob, f"headers of {RAW}")
            jobs = [self._new_job(tube, raw.priority, s.ms(raw.delay_s), raw.ttr_s, request.body)]
        else:
            given_jobs = request.body if isinstance(request.body, list) else [request.body]
            jobs = [
                self._new_job(tube, job.priority, _delay_ms(job), job.ttr_s, _body(job))
                for job in given_jobs
            ]
            unique = _unique(given_jobs)
        largest = self._node.max_job_size
        for place, job in enumerate(jobs):
            if len(job.body) > largest:
                raise BadRequest(
                    f"Job {place} is {len(job.body)} bytes; the maximum is {largest}.",
                    "job-too-large",
                )
        if sum(len(job.body) for job in jobs) > max(MAX_HTTP_BODY_BYTES, largest):
            raise BadRequest(
                f"The jobs exceed {max(MAX_HTTP_BODY_BYTES, largest)} bytes in total.",
                "too-large",
            )
        return key, jobs, unique

    def _new_job(
        self,
        tube: str,
        priority: int | msgspec.UnsetType,
        delay_ms: int,
        ttr_s: float | msgspec.UnsetType,
        body: bytes,
    ) -> c.NewJob:
        """Return a job with the tube's defaults applied, as known to this node."""
        known_tube = self._node.machine.policies.tubes.get(tube)
        policy = known_tube.policy if known_tube is not None else None
        if isinstance(priority, msgspec.UnsetType):
            priority = (
                policy.default_pri
                if policy is not None and policy.default_pri is not None
                else s.PRIORITY
            )
        default_ttr_ms = policy.default_ttr_ms if policy is not None else 0
        ttr_ms = (
            (default_ttr_ms or s.ms(s.TIME_TO_RUN_S))
            if isinstance(ttr_s, msgspec.UnsetType)
            else s.ms(ttr_s)
        )
        return c.NewJob(priority, delay_ms, ttr_ms, body)


def _body(job: s.NewJob) -> bytes:
    if isinstance(job.body, str) == isinstance(job.base64, bytes):
        raise BadRequest("body: a job requires either `body` or `base64`")
    body = job.body.encode() if isinstance(job.body, str) else job.base64
    assert isinstance(body, bytes)
    return body


def _fingerprint(tube: str, jobs: list[c.NewJob], body: bytes | s.NewJob | list[s.NewJob]) -> bytes:
    """Return a digest that is the same for each retry of a put."""
    jobs = list(jobs)
    for index, given in enumerate(body if isinstance(body, list) else [body]):
        if isinstance(given, s.NewJob) and not isinstance(given.run_at, msgspec.UnsetType):
            # The delay shrinks between retries.
            jobs[index] = msgspec.structs.replace(jobs[index], delay_ms=given.run_at.timestamp())
    return sha256(msgspec.msgpack.encode((tube, jobs))).digest()[:_FINGERPRINT_BYTES]


def _delay_ms(job: s.NewJob) -> int:
    if isinstance(job.run_at, msgspec.UnsetType):
        return s.ms(job.delay_s)
    if job.delay_s:
        raise BadRequest("A job can have `delay_s` or `run_at`, not both.", "bad-job")
    return s.ms(min(max(0.0, job.run_at.timestamp() - time()), s.MAX_DELAY_S))


def _unique(jobs: list[s.NewJob]) -> operations.Unique | None:
    unique_keys = [job.unique for job in jobs if not isinstance(job.unique, msgspec.UnsetType)]
    if not unique_keys:
        return None
    if len(jobs) > 1:
        raise BadRequest("A job with `unique` must be the only one in its request.", "bad-job")
    return operations.Unique(
        unique_keys[0].key, unique_keys[0].until == "reserved", s.ms(unique_keys[0].for_s or 0)
    )
