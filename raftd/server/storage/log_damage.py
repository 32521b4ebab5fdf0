"""Scan a log segment, and tell a torn write from corruption, without I/O.

The reasoning relies on the properties of the format (`segment_format.py`).

Reading stops at the first invalid position. There are three cases:

- A valid batch header follows. The damaged part was durable: CORRUPT.
- The damage is in the last batch, and a crash before the fsync explains it: the file ends early, or
  whole sectors are zeros. Unless the disk has lost synced data, it was never acknowledged: TORN.
- The damage is in the last batch but takes any other form. The batch may have been acknowledged:
  UNCERTAIN.
"""

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from raftd.common.limits import LIMITS, SECTOR_BYTES
from raftd.raft.messages import Entry
from raftd.server.storage.segment_format import (
    BATCH_HEADER_BYTES,
    BLOCK_BYTES,
    SEGMENT_HEADER_BYTES,
    ForeignSegment,
    ScanError,
    SegmentData,
    find_batch_header,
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
    batch every `mark_bytes`, and of each batch that replaces entries. `entries_end` is the offset
    after the last valid batch with entries, and `next_batch` the offset of the first valid batch
    header after the damage. Both are 0 if there is no such batch.
    """

    chain: int
    end: int
    damage: Damage
    bad_offset: int
    reason: str
    last_batch: int
    marks: list[tuple[int, int]]
    entries_end: int
    next_batch: int = 0


def scan_segment(
    data: SegmentData,
    number: int,
    segment_id: bytes,
    chain: int | None,
    is_newest: bool,
    on_batch: Callable[[list[Entry]], None] = lambda batch: None,
    mark_bytes: int = LIMITS.log_mark_bytes,
    start: int = 0,
) -> Scan:
    """Read a segment, and pass the entries of each valid batch that has any to `on_batch`.

    `chain` is the last CRC of the previous segment, or None for the oldest segment. Damage is
    classified as if this were the last segment. In earlier segments, the caller treats all damage
    as corruption. To continue after damage, pass the previous scan's `next_batch` as `start`.
    """
    is_preallocated = is_newest and len(data) % SECTOR_BYTES == 0
    offset = last_batch = start
    last_index = entries_end = 0
    marks: list[tuple[int, int]] = []
    try:
        if start and (header := read_batch_header(data, segment_id, start)):
            chain = header[2]
        else:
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
                last_index, entries_end = batch[-1].index, end
                on_batch(batch)
            last_batch, offset = offset, end
    except ScanError as error:
        next_batch = 0
        if isinstance(error, ForeignSegment):
            damage = Damage.FOREIGN
        elif next_batch := find_batch_header(data, segment_id, offset + 1):
            damage = Damage.CORRUPT
        else:
            damage = _classify_damage(data, segment_id, offset, error, is_preallocated)
        problem = (damage, error.first, error.reason)
        return Scan(chain or 0, offset, *problem, last_batch, marks, entries_end, next_batch)
    return Scan(chain, offset, Damage.NONE, offset, "", last_batch, marks, entries_end)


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


def _classify_damage(
    data: SegmentData, segment_id: bytes, offset: int, error: ScanError, is_preallocated: bool
) -> Damage:
    """Classify the damage in the last batch, at `offset`, as TORN or UNCERTAIN."""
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
