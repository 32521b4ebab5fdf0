"""Scan a log segment, and tell a torn write from corruption, without I/O.

The reasoning relies on the properties of the format (`segment_format.py`).

Reading stops at the first invalid position. There are three cases:

- A valid batch header follows. The damaged part was durable: CORRUPT.
- The damage is in the last batch, and a crash before the fsync explains it: the file ends early, or
  whole sectors are zeros. The batch was never acknowledged: TORN.
- The damage is in the last batch but takes any other form. The batch may have been acknowledged:
  UNCERTAIN.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from raftd.limits import LIMITS, SECTOR_BYTES
from raftd.raft.messages import Entry
from raftd.storage.segment_format import (
    BATCH_HEADER_BYTES,
    BLOCK_BYTES,
    ID_BYTES,
    SEGMENT_HEADER_BYTES,
    ForeignSegment,
    ScanError,
    SegmentData,
    read_batch,
    read_batch_header,
    read_segment_header,
)


class Damage(Enum):
    """The kind of damage at the end of a segment."""

    NONE = "none"
    TORN = "torn"
    UNCERTAIN = "doubtful"  # released versions use this value in file names
    CORRUPT = "corrupt"
    FOREIGN = "foreign"  # intact, but has the wrong format or name, or is from another log


class Scan(NamedTuple):
    """The result of reading a segment.

    `chain` and `end` are the running CRC and the offset at the end of the valid data. `last_batch`
    is the offset of the last valid batch. `marks` is the sparse index: (first index, offset) of a
    batch every `mark_bytes`, and of each batch that replaces entries.
    """

    chain: int
    end: int
    damage: Damage
    bad_offset: int
    reason: str
    last_batch: int
    marks: list[tuple[int, int]]


def scan_segment(
    data: SegmentData,
    number: int,
    segment_id: bytes,
    chain: int | None,
    is_newest: bool,
    on_batch: Callable[[list[Entry]], None] = lambda batch: None,
    mark_bytes: int = LIMITS.log_mark_bytes,
) -> Scan:
    """Read a segment, and pass the entries of each valid batch that has any to `on_batch`.

    `chain` is the last CRC of the previous segment, or None for the oldest segment. Damage is
    classified as if this were the last segment. In earlier segments, the caller treats all damage
    as corruption.
    """
    is_preallocated = is_newest and len(data) % SECTOR_BYTES == 0
    offset = last_batch = last_index = 0
    marks: list[tuple[int, int]] = []
    try:
        chain = read_segment_header(data, number, segment_id, chain)
        offset = SEGMENT_HEADER_BYTES
        while not _is_end(data, offset, is_preallocated):
            batch, chain, end = read_batch(data, segment_id, offset, chain)
            if batch:
                # In logs from older versions, a batch can replace its own first entries.
                min_index = min(entry.index for entry in batch)
                replaces = min_index < batch[0].index or min_index <= last_index
                if not marks or offset - marks[-1][1] >= mark_bytes or replaces:
                    marks.append((min_index, offset))
                last_index = batch[-1].index
                on_batch(batch)
            last_batch, offset = offset, end
    except ScanError as error:
        damage = (
            Damage.FOREIGN
            if isinstance(error, ForeignSegment)
            else _classify_damage(data, segment_id, offset, error, is_preallocated)
        )
        return Scan(chain or 0, offset, damage, error.first, error.reason, last_batch, marks)
    return Scan(chain, offset, Damage.NONE, offset, "", last_batch, marks)


def _is_end(data: SegmentData, offset: int, is_preallocated: bool) -> bool:
    """Return whether the written data ends at `offset`."""
    if not is_preallocated:
        return offset >= len(data)
    return not any(data[offset : offset + BATCH_HEADER_BYTES]) and _is_zero_from(data, offset)


def _is_zero_from(data: SegmentData, offset: int) -> bool:
    """Return whether only zeros follow `offset`."""
    starts = range(offset, len(data), BLOCK_BYTES)
    return not any(data[start : start + BLOCK_BYTES].strip(b"\0") for start in starts)


def _zero_sectors(data: bytes, base: int, first: int, last: int) -> list[tuple[int, int]]:
    """Return the sectors that contain only zeros, as ranges within [first, last).

    `data` begins at offset `base` of the file. Sectors are aligned to the file, not to the batch.
    """
    found = []
    start = first
    while start < last:
        stop = min(last, (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
        if not any(data[start - base : stop - base]):
            found.append((start, stop))
        start = stop
    return found


def _has_batch_header(data: SegmentData, segment_id: bytes, offset: int) -> bool:
    """Return whether a valid batch header begins at or after `offset`."""
    for start in range(offset, len(data), BLOCK_BYTES):
        block = data[start : start + BLOCK_BYTES + ID_BYTES - 1]
        found = block.find(segment_id)
        while found != -1:
            if read_batch_header(data, segment_id, start + found) is not None:
                return True
            found = block.find(segment_id, found + 1)
    return False


def _classify_damage(
    data: SegmentData, segment_id: bytes, offset: int, error: ScanError, is_preallocated: bool
) -> Damage:
    """Classify the damage in the batch at `offset` as CORRUPT, TORN or UNCERTAIN."""
    if _has_batch_header(data, segment_id, offset + 1):
        return Damage.CORRUPT
    header = read_batch_header(data, segment_id, offset) if offset else None
    if header is not None:
        end = header[0]
        if end > len(data):
            return Damage.TORN  # the file ends within the batch
        if not _is_zero_from(data, end) or (end < len(data) and not is_preallocated):
            return Damage.UNCERTAIN  # a later batch was started, so this one was durable
        last = end
    elif not offset and len(data) > SEGMENT_HEADER_BYTES:
        return Damage.UNCERTAIN  # the segment header is durable before the first batch
    else:
        if error.last > len(data):
            return Damage.TORN  # the file ends within the header
        if any(data[error.first : error.last]):
            # A header fits in one sector, so it is written atomically.
            return Damage.UNCERTAIN
        last = len(data)
    last = min(last, error.last + SECTOR_BYTES)
    zeros = _zero_sectors(data[offset:last], offset, offset, last)
    # The damaged bytes must overlap a sector that was never written.
    return (
        Damage.TORN
        if any(first < error.last and stop > error.first for first, stop in zeros)
        else Damage.UNCERTAIN
    )
