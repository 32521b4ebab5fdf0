"""The repair of invalid UTF-8 in the reports of workers.

A program that shortens an error can cut an emoji in half, and some encoders then send an unpaired
surrogate. The failure must still be recorded. Names and keys are not repaired, because two of them
could become equal.
"""

import msgspec
from msgspec import Raw

from raftd.common.errors import UNDECODABLE
from raftd.protocol.schema import operations

_REPORTS = (operations.Fail, operations.Bury, operations.DeadLetter, operations.ReportProgress)
_FIELD_COUNTS = {kind.__struct_config__.tag: len(kind.__struct_fields__) for kind in _REPORTS}
#: No valid report is larger. Splitting a large frame into fields would use much memory.
_MAX_REPORT_BYTES = 64 << 10
#: The size in bytes of a MessagePack string's header, by its first byte.
_HEADER_BYTES = {**dict.fromkeys(range(0xA0, 0xC0), 1), 0xD9: 2, 0xDA: 3, 0xDB: 5}


class _Envelope(msgspec.Struct, array_like=True):
    """An `OperationRequest` whose operation is not decoded."""

    tag: int
    id: int
    answered: int
    waiting: Raw
    what: list[Raw]


def repair_report(body: bytes) -> bytes | None:
    """Return the request with U+FFFD for invalid text, or None if it is not a worker's report."""
    if len(body) > _MAX_REPORT_BYTES:
        return None
    try:
        request = msgspec.msgpack.decode(body, type=_Envelope)
        count = _FIELD_COUNTS[msgspec.msgpack.decode(request.what[0], type=int)]
    except (*UNDECODABLE, LookupError):
        return None
    request.what = list(map(_repair_field, request.what[: 1 + count]))
    return msgspec.msgpack.encode(request)


def _repair_field(field: Raw) -> Raw:
    data = bytes(field)
    if data[0] not in _HEADER_BYTES:
        return field
    data = data[_HEADER_BYTES[data[0]] :]
    try:
        # This keeps the length of the text, and joins the halves of a pair.
        units = data.decode(errors="surrogatepass").encode("utf-16", "surrogatepass")
        text = units.decode("utf-16", "replace")
    except UnicodeDecodeError:
        text = data.decode(errors="replace")
    return Raw(msgspec.msgpack.encode(text))
