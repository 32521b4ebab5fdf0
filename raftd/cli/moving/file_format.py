"""The lines of an exported file: one JSON object for each tube and each job.

The fields of a job have the same names as in the HTTP API. See
docs/reference/cluster-behavior.md: The file.
"""

from contextlib import suppress
from datetime import datetime
from typing import Annotated

import msgspec
from msgspec import Meta, Raw, Struct

from raftd.common.errors import UNDECODABLE
from raftd.common.limits import ENDLESS_PAUSE_MS, MAX_JOB_BYTES_CEILING
from raftd.common.reporting import printable_json
from raftd.protocol.schema.checkpoint_names import DEADLINE, parse
from raftd.protocol.wire.policy_document import PolicyDocument, convert, to_policy
from raftd.protocol.wire.tube_names import TubeName

#: Maximum size of a line in bytes. It holds the largest job in base64, with all other fields.
MAX_LINE_BYTES = MAX_JOB_BYTES_CEILING * 3 // 2
#: The longest time in seconds. As a pause, it lasts until the tube is resumed.
MAX_TIME_S = ENDLESS_PAUSE_MS // 1000

_Time = Annotated[float, Meta(ge=0, le=MAX_TIME_S)]
_BODIES = ("body", "base64", "json")
_SETTINGS = ("policy", "declared", "pause_s")
_ONE_PER_LINE = "each line must be one JSON object (`jq -c '.[]'` converts an array)"


def _parse_float(text: str) -> float:
    """Return a whole number as an integer, because some programs write 5 as 5.0."""
    return int(number) if (number := float(text)).is_integer() else number


_DECODER = msgspec.json.Decoder(float_hook=_parse_float)


class TubeLine(Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The settings of a tube."""

    tube: TubeName
    policy: PolicyDocument | None = None
    declared: bool = False
    pause_s: _Time = 0


class JobLine(Struct, forbid_unknown_fields=True, omit_defaults=True):
    """A job, with one of `body`, `base64` and `json`. `json` holds the text of the value.

    The value of a deadline in `checkpoints` is its Unix time in milliseconds.
    """

    tube: TubeName
    priority: Annotated[int, Meta(ge=0, le=0xFFFF_FFFF)] | None = None
    ttr_s: _Time | None = None
    delay_s: _Time = 0
    run_at: Annotated[datetime, Meta(tz=True)] | None = None
    buried: bool = False
    time_limit_s: Annotated[float, Meta(ge=0.001, le=MAX_TIME_S)] | None = None
    group: str = ""
    headers: dict[str, str] = {}
    body: str | None = None
    base64: bytes | None = None
    json: str | None = None
    traits: bytes = b""
    ttl_s: Annotated[float, Meta(ge=0.001, le=MAX_TIME_S)] | None = None
    expires_at: Annotated[datetime, Meta(tz=True)] | None = None
    checkpoints: dict[str, bytes] = {}
    checkpoint_traits: dict[str, bytes] = {}

    @property
    def data(self) -> bytes:
        """The body in bytes."""
        return (self.body or self.json or "").encode() if self.base64 is None else self.base64


def encode_line(line: TubeLine | JobLine) -> bytes:
    """Return a printable line with its line ending. A body is written as text if possible."""
    if isinstance(line, JobLine) and line.base64 is not None:
        with suppress(UnicodeDecodeError):
            readable = msgspec.structs.replace(line, body=line.base64.decode(), base64=None)
            if len(encoded := printable_json(readable).encode()) <= MAX_LINE_BYTES:
                return encoded + b"\n"
    return printable_json(line).encode() + b"\n"


def decode_line(text: str) -> TubeLine | JobLine:
    """Parse a line. A field that is null counts as omitted. Raises ValueError."""
    try:
        raw = msgspec.json.decode(text, type=dict[str, Raw])
        values = {name: _decode_value(name, value) for name, value in raw.items()}
    except UNDECODABLE as error:
        raise ValueError(f"{error}; {_ONE_PER_LINE}") from None
    fields = {name: value for name, value in values.items() if value is not None}
    bodies = [name for name in _BODIES if name in fields]
    if not bodies and fields.keys() & _SETTINGS:
        tube = convert(fields, TubeLine)
        if tube.policy is not None:
            to_policy(tube.policy)
        return tube
    job = convert(fields, JobLine)
    if len(bodies) != 1:
        raise ValueError("a job must have exactly one of body, base64 and json")
    if job.delay_s and job.run_at:
        raise ValueError("delay_s and run_at cannot be combined")
    if job.buried and (job.delay_s or job.run_at):
        raise ValueError("a buried job cannot have delay_s or run_at")
    if job.checkpoints and (job.delay_s or job.run_at):
        raise ValueError("a job with checkpoints cannot have delay_s or run_at")
    if job.expires_at and (job.ttl_s or job.buried):
        raise ValueError("expires_at cannot be combined with ttl_s or buried")
    for name, value in job.checkpoints.items():
        if parse(name).prefix == DEADLINE and not (value.isdigit() and len(value) < 20):
            raise ValueError(f"checkpoints: {name!r} must be a Unix time in milliseconds")
    return job


def _decode_value(name: str, raw: Raw) -> object:
    if name == "json":  # decoding it could change its numbers
        return None if bytes(raw) == b"null" else bytes(raw).decode()
    return _DECODER.decode(raw)
