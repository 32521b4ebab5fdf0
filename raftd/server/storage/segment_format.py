"""The log segment format, without I/O.

    segment = header, batch, batch, …
    batch   = header, record × count, end mark        one write and one fsync each
    record  = length, type, kind, index, term, time, crc, payload

Every CRC includes the previous one, across batches and segments, so that missing, repeated and
moved data is detected. A batch header begins with the segment's random id. Clients never see the
id, so a job body cannot forge a header. The header also contains its own offset, which is the end
of the previous batch. A batch is written only after the previous one is durable. Therefore *a valid
header proves that all earlier batches were durable*.

The newest segment may end with preallocated zeros. Its data ends where a batch header would begin
and only zeros follow. A file is preallocated if and only if its size is a multiple of the sector
size. This rule makes it possible to detect a sealed segment that has lost its last sectors.

A sector of zeros proves a torn write (`log_damage.py`), because a complete batch never contains
one, even after a bit has flipped. If a batch would contain half a sector of zeros, for example in a
job body, its records are masked with the segment id, and a flag in the batch header is set.
"""

import struct
from collections.abc import Iterator, Sequence
from random import Random
from typing import Protocol
from zlib import crc32

from raftd.common.limits import SECTOR_BYTES
from raftd.raft.messages import Entry, EntryKind

FORMAT = 1
ID_BYTES = 16

_MAGIC = b"raftdlog"
_SEGMENT = struct.Struct("<8sIQ16sI")  # magic, format, number, id, chain; then its crc
_BATCH = struct.Struct("<16sQQIIB")  # id, offset, end, count, chain, flags; then its crc
_RECORD = struct.Struct("<IBBQQQ")  # length, type, kind, index, term, time_ms; then its crc
_CRC = struct.Struct("<I")
SEGMENT_HEADER_BYTES = _SEGMENT.size + _CRC.size
BATCH_HEADER_BYTES = _BATCH.size + _CRC.size
_RECORD_HEADER_BYTES = _RECORD.size + _CRC.size
#: A batch with an entry is larger than this.
MIN_ENTRIES_BYTES = BATCH_HEADER_BYTES + _RECORD_HEADER_BYTES
_ENTRY = 1
_MASKED = 1
#: Any sector that contains at most one set bit contains this many zeros in a row.
_ZEROS = bytes(SECTOR_BYTES // 2 - 1)
_END_MARK = b"\x01"  # at least one byte, so that no batch ends with zeros
#: Number of bytes that are searched or masked at a time. It is a multiple of `ID_BYTES`.
BLOCK_BYTES = 64 << 10


class SegmentData(Protocol):
    """The contents of a segment: `bytes`, or an object that reads each slice from a file."""

    def __len__(self) -> int: ...

    def __getitem__(self, part: slice, /) -> bytes: ...


class ScanError(Exception):
    """Invalid data in the byte range [first, last) of a segment."""

    def __init__(self, reason: str, first: int, last: int) -> None:
        super().__init__(reason)
        self.reason = reason
        self.first = first
        self.last = last


class ForeignSegment(ScanError):
    """An undamaged segment that does not belong to this log."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, 0, SEGMENT_HEADER_BYTES)


def new_id(random: Random) -> bytes:
    """Return a random id for a segment or a directory.

    The first byte is not 0. Otherwise sectors of zeros could look like the start of an id.
    """
    return bytes([random.randrange(1, 256)]) + random.randbytes(ID_BYTES - 1)


def segment_header(number: int, segment_id: bytes, chain: int) -> bytes:
    """Return the header of segment `number`. `chain` is the last CRC of the previous segment."""
    head = _SEGMENT.pack(_MAGIC, FORMAT, number, segment_id, chain)
    return head + _CRC.pack(crc32(head))


def _assemble_batch(header: bytes, entries: Sequence[Entry], end_mark: bytes) -> tuple[bytes, int]:
    """Return the bytes of an unmasked batch, and its last CRC."""
    crc = crc32(header)
    parts = [header, _CRC.pack(crc)]
    for entry in entries:
        record = _RECORD.pack(
            len(entry.data), _ENTRY, entry.kind, entry.index, entry.term, entry.time_ms
        )
        crc = crc32(entry.data, crc32(record, crc))
        parts += (record, _CRC.pack(crc), entry.data)
    parts.append(end_mark)
    return b"".join(parts), crc


def _measure_records(entries: Sequence[Entry]) -> int:
    size = 0
    for entry in entries:
        size += _RECORD_HEADER_BYTES + len(entry.data)
    return size


def find_batch_end(offset: int, entries: Sequence[Entry]) -> int:
    """Return the offset after a batch that starts at `offset` of its segment."""
    return _pad(offset + BATCH_HEADER_BYTES + _measure_records(entries))


def _pad(records_end: int) -> int:
    """Return the offset after the end mark that starts at `records_end`."""
    end = records_end + 1
    if end % SECTOR_BYTES == 0 or end % SECTOR_BYTES > SECTOR_BYTES - BATCH_HEADER_BYTES:
        # The next header must fit in one sector so that it is written atomically. The size of a
        # segment without preallocated zeros must not be a multiple of the sector size, so that the
        # loss of its last sectors is detected.
        end += -end % SECTOR_BYTES + 1
    return end


def encode_batch(
    segment_id: bytes, offset: int, chain: int, entries: Sequence[Entry]
) -> tuple[bytes, int]:
    """Return the bytes of a batch at `offset` of its segment, and the new CRC `chain`.

    An empty batch is a seal: it marks the end of the written data.
    """
    size = _measure_records(entries)
    end = _pad(offset + BATCH_HEADER_BYTES + size)
    end_mark = _END_MARK * (end - offset - BATCH_HEADER_BYTES - size)
    fields = (segment_id, offset, end, len(entries), chain)
    data, crc = _assemble_batch(_BATCH.pack(*fields, 0), entries, end_mark)
    if _ZEROS in data:
        data, crc = _assemble_batch(_BATCH.pack(*fields, _MASKED), entries, end_mark)
        first, last = BATCH_HEADER_BYTES, BATCH_HEADER_BYTES + size
        data = data[:first] + _mask(data[first:last], segment_id) + end_mark
    return data, crc


def _mask(data: bytes, segment_id: bytes) -> bytes:
    """XOR `data` with the repeated segment id. Masking twice restores the original data."""
    if len(data) > BLOCK_BYTES:  # the integers below take several times the size of the data
        starts = range(0, len(data), BLOCK_BYTES)
        return b"".join([_mask(data[start : start + BLOCK_BYTES], segment_id) for start in starts])
    key = (segment_id * (len(data) // ID_BYTES + 1))[: len(data)]
    return (int.from_bytes(data) ^ int.from_bytes(key)).to_bytes(len(data))


def read_batches(
    data: SegmentData, segment_id: bytes, offset: int = SEGMENT_HEADER_BYTES
) -> Iterator[list[Entry]]:
    """Yield the entries of each valid batch starting at `offset`. Damaged batches are skipped."""
    while offset:
        header = read_batch_header(data, segment_id, offset)
        try:
            batch, _, offset = read_batch(data, segment_id, offset, header[2] if header else 0)
        except ScanError:
            offset = find_batch_header(data, segment_id, offset + 1)
        else:
            yield batch


def find_batch_header(data: SegmentData, segment_id: bytes, offset: int) -> int:
    """Return the position of the first valid batch header at or after `offset`, or 0."""
    for start in range(offset, len(data), BLOCK_BYTES):
        block = data[start : start + BLOCK_BYTES + ID_BYTES - 1]
        found = block.find(segment_id)
        while found != -1:
            if read_batch_header(data, segment_id, start + found) is not None:
                return start + found
            found = block.find(segment_id, found + 1)
    return 0


def read_segment_header(
    data: SegmentData, number: int, segment_id: bytes, chain: int | None
) -> int:
    header = data[:SEGMENT_HEADER_BYTES]
    if len(header) < SEGMENT_HEADER_BYTES:
        raise ScanError("the segment header is incomplete", 0, SEGMENT_HEADER_BYTES)
    head = header[: _SEGMENT.size]
    (crc,) = _CRC.unpack_from(header, _SEGMENT.size)
    if crc != crc32(head):
        raise ScanError("the segment header is damaged", 0, SEGMENT_HEADER_BYTES)
    magic, version, stored_number, stored_id, stored_chain = _SEGMENT.unpack(head)
    if magic != _MAGIC or version != FORMAT:
        raise ForeignSegment(f"unsupported segment format {version} (supported: {FORMAT})")
    if (stored_number, stored_id) != (number, segment_id):
        raise ForeignSegment("the segment header does not match the file name")
    if chain is not None and stored_chain != chain:
        raise ForeignSegment("the segment does not follow the previous one")
    return int(stored_chain)


def read_batch_header(
    data: SegmentData, segment_id: bytes, offset: int
) -> tuple[int, int, int, int, int] | None:
    """Return (end, count, chain, flags, crc) of the batch header at `offset`, or None."""
    header = data[offset : offset + BATCH_HEADER_BYTES]
    if len(header) < BATCH_HEADER_BYTES:
        return None
    head = header[: _BATCH.size]
    (crc,) = _CRC.unpack_from(header, _BATCH.size)
    stored_id, stored_offset, end, count, chain, flags = _BATCH.unpack(head)
    if stored_id != segment_id or stored_offset != offset or crc != crc32(head):
        return None
    return end, count, chain, flags, crc


def read_batch(
    data: SegmentData, segment_id: bytes, offset: int, chain: int
) -> tuple[list[Entry], int, int]:
    header = read_batch_header(data, segment_id, offset)
    body_offset = offset + BATCH_HEADER_BYTES
    if header is None:
        raise ScanError("the batch header is damaged", offset, body_offset)
    end, count, stored_chain, flags, crc = header
    if stored_chain != chain:
        raise ScanError("the batch does not follow the previous one", offset, body_offset)
    body = data[body_offset:end]
    records = _mask(body, segment_id) if flags & _MASKED else body
    entries: list[Entry] = []
    position = 0  # in `records`, which begin at `body_offset`
    body_bytes = end - body_offset
    max_record_end = min(body_bytes - len(_END_MARK), len(records))

    def record_error(problem: str, stop: int) -> ScanError:
        reason = f"record {len(entries) + 1} of {count} {problem}"
        return ScanError(reason, body_offset + position, body_offset + stop)

    for _ in range(count):
        payload_start = position + _RECORD_HEADER_BYTES
        if payload_start > max_record_end:
            raise record_error("is incomplete", payload_start)
        length, record_type, kind, index, term, time_ms = _RECORD.unpack_from(records, position)
        (stored_crc,) = _CRC.unpack_from(records, position + _RECORD.size)
        record_end = payload_start + length
        if record_end > max_record_end:
            raise record_error(
                "is incomplete or its length is damaged", min(record_end, body_bytes)
            )
        payload = records[payload_start:record_end]
        crc = crc32(payload, crc32(records[position : position + _RECORD.size], crc))
        if crc != stored_crc or record_type != _ENTRY:
            raise record_error("is damaged", record_end)
        entries.append(Entry(term, index, time_ms, EntryKind(kind), payload))
        position = record_end
    end_mark = _END_MARK * (body_bytes - position)
    if body[-1:] == b"\0" and not any(data[(end - 1) // SECTOR_BYTES * SECTOR_BYTES : end]):
        # The last sector was either never written or has lost its only bit. The records are intact,
        # and discarding them as torn would be wrong in the second case.
        end_mark = end_mark[:-1] + b"\0"
    if body_bytes <= position or body[position:] != end_mark:
        first = body_offset + position
        raise ScanError("the batch end mark is damaged", first, max(end, first + 1))
    return entries, crc, end
