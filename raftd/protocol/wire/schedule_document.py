"""The format of schedules in the API and in files, with times in seconds."""

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated, Any, Literal, Self

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from raftd.common.json_values import encode_json
from raftd.common.limits import (
    MAX_HEADER_NAME_LENGTH,
    MAX_HEADERS,
    MAX_HEADERS_LENGTH,
    MAX_SCHEDULE_NAME_LENGTH,
)
from raftd.protocol.schema.operations import NewJob, Plan, ScheduleOption
from raftd.protocol.wire.client import ScheduleInfo
from raftd.protocol.wire.policy_document import Seconds, convert
from raftd.protocol.wire.tube_names import TubeName

_U32 = 0xFFFF_FFFF
# A document omits a field if the field holds one of these objects. An equal number that was passed
# or decoded is another object. `omit_defaults` in msgspec also compares by identity.
_DEFAULT_PRIORITY, _DEFAULT_TTR_S = 65_536, 60.0

_NAME = re.compile(r"^[A-Za-z0-9_.][A-Za-z0-9_.\-]*$(?!\n)")
SCHEDULE_NAME = "A-Z a-z 0-9 . _ - without a leading -"

#: Like a tube name, but without characters that must be escaped in URLs.
ScheduleName = Annotated[
    str, Meta(pattern=_NAME.pattern, max_length=MAX_SCHEDULE_NAME_LENGTH, description=SCHEDULE_NAME)
]
Base64 = Annotated[
    bytes,
    Meta(
        extra_json_schema={
            "pattern": "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
        },
        description="Binary data in Base64.",
    ),
]
JsonBody = Annotated[Any, Meta(description="Any JSON value. Its compact JSON text is the body.")]
JobHeaders = Annotated[
    dict[str, str],
    Meta(
        description=(
            f"Up to {MAX_HEADERS} headers, with names of 1 to {MAX_HEADER_NAME_LENGTH} characters "
            f"and at most {MAX_HEADERS_LENGTH:,} characters in total."
        )
    ),
]
TimeLimit = Annotated[
    Seconds,
    Meta(description="Time in seconds after which a running attempt fails. Overrides the policy."),
]


class ScheduleDocument(Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A job, and the times at which it is put.

    The schedule fires according to the `cron` expression in time zone `zone`, every `every_s`
    seconds, or once at the time `at`. `catch_up` specifies whether a job is put for occurrences
    that were missed by more than a minute; the default is "one". `overlap` specifies whether a job
    is put while the previous job is ready, delayed or reserved. If `priority` or `ttr_s` is
    omitted, the default in the tube's policy takes precedence over the default shown here. The
    job's body is one of `body`, `base64` and `json`.
    """

    tube: TubeName
    body: str | UnsetType = UNSET
    base64: Base64 | UnsetType = UNSET
    priority: Annotated[int, Meta(ge=0, le=_U32)] = _DEFAULT_PRIORITY
    ttr_s: Annotated[float, Meta(ge=1, le=_U32)] = _DEFAULT_TTR_S
    cron: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=200,
                description="[second] minute hour day month weekday, or a name such as @daily.",
            ),
        ]
        | None
    ) = None
    zone: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=100,
                description="Time zone for cron, such as Europe/Berlin. Default: UTC.",
            ),
        ]
        | None
    ) = None
    every_s: Annotated[float, Meta(ge=0.1, le=_U32)] | None = None
    at: Annotated[datetime, Meta(tz=True)] | None = None
    catch_up: Literal["none", "one"] | None = None
    overlap: Literal["allow", "skip"] = "allow"
    json: JsonBody = UNSET
    headers: JobHeaders = {}
    time_limit_s: TimeLimit | None = None


class ScheduleState[Time](Struct, frozen=True):
    """A schedule and its state, as shown by the HTTP API, the Python clients and `--json`.

    `next` and `last` are the times of the next and previous occurrences, if known. `last_job` is
    the id of the job that the previous occurrence created. `put` and `skipped` count occurrences.
    An occurrence is skipped, for example, if it was missed, if the previous job was unfinished, or
    if the tube was full. `body_omitted` indicates that the body is empty because lists omit bodies.
    `declared` names the options of the task that has set the schedule, if any.
    """

    name: str
    version: int
    schedule: ScheduleDocument
    is_paused: bool
    next: Time | None
    last: Time | None
    last_job: int
    put: int
    skipped: int
    body_omitted: bool = False
    declared: tuple[ScheduleOption, ...] = ()

    @classmethod
    def from_schedule(
        cls,
        schedule: ScheduleInfo,
        to_time: Callable[[int], Time],
        body_omitted: bool = False,
    ) -> Self:
        """Convert a schedule from its wire format. `to_time` converts Unix time in milliseconds."""
        return cls(
            schedule.name,
            schedule.version,
            to_document(schedule.plan),
            schedule.is_paused,
            to_time(schedule.next_ms) if schedule.next_ms else None,
            to_time(schedule.last_ms) if schedule.last_ms else None,
            schedule.last_job,
            schedule.put,
            schedule.skipped,
            body_omitted,
            schedule.plan.declared,
        )


def parse_document(value: object) -> ScheduleDocument:
    """Parse a schedule from decoded JSON or YAML. Raises ValueError if a field is invalid."""
    return convert(value, ScheduleDocument)


def to_plan(document: ScheduleDocument) -> Plan:
    """Convert a schedule to its log format. Raises ValueError if its fields conflict."""
    if sum(map(bool, (document.cron, document.every_s, document.at))) != 1:
        raise ValueError("cron, every_s, at: exactly one is required")
    if document.zone is not None and document.cron is None:
        raise ValueError("zone: requires cron to be set")
    body = encode_body(document.body, document.base64, document.json) or b""
    return Plan(
        document.tube,
        NewJob(document.priority, 0, round(document.ttr_s * 1000), body),
        cron=document.cron or "",
        zone=document.zone or "UTC",
        every_ms=round((document.every_s or 0) * 1000),
        at_ms=max(1, round(document.at.timestamp() * 1000)) if document.at else 0,
        # A one-time schedule is never missed, and would run again if its plan changed.
        puts_missed=document.catch_up == "one" if document.catch_up else not document.at,
        skips_overlap=document.overlap == "skip",
        takes_default_pri=document.priority is _DEFAULT_PRIORITY,
        takes_default_ttr=document.ttr_s is _DEFAULT_TTR_S,
        headers=tuple(document.headers.items()),
        time_limit_ms=round((document.time_limit_s or 0) * 1000),
    )


def encode_body(text: str | UnsetType, data: bytes | UnsetType, json: object) -> bytes | None:
    """Return the body that one of the fields `body`, `base64` and `json` gives, or None.

    Raises ValueError if several fields are set, or if `json` cannot be encoded.
    """
    if sum(value is not UNSET for value in (text, data, json)) > 1:
        raise ValueError("body, base64, json: these fields cannot be combined")
    if json is not UNSET:
        try:
            return encode_json(json)
        except (TypeError, RecursionError) as error:
            raise ValueError(f"json: not a JSON value: {error}") from None
    if text is not UNSET:
        return text.encode()
    return None if data is UNSET else data


def to_document(plan: Plan) -> ScheduleDocument:
    """Return the plan in the format used by the API and schedule files."""
    pri, _, ttr_ms, body = msgspec.structs.astuple(plan.job)
    text: str | UnsetType = UNSET
    with suppress(UnicodeDecodeError):
        text = body.decode()
    return ScheduleDocument(
        tube=plan.tube,
        body=text,
        base64=body if text is UNSET else UNSET,
        priority=pri,
        ttr_s=ttr_ms / 1000,
        cron=plan.cron or None,
        zone=plan.zone if plan.cron else None,
        every_s=plan.every_ms / 1000 or None,
        at=datetime.fromtimestamp(plan.at_ms / 1000, UTC) if plan.at_ms else None,
        catch_up="one" if plan.puts_missed else "none",
        overlap="skip" if plan.skips_overlap else "allow",
        headers=dict(plan.headers),
        time_limit_s=plan.time_limit_ms / 1000 or None,
    )


def is_schedule_name(name: str) -> bool:
    return len(name) <= MAX_SCHEDULE_NAME_LENGTH and _NAME.match(name) is not None
