"""The dead space of body files: the bytes of jobs that have been removed.

A backup has zeros in their place. Offsets and sizes stay the same, and so does the checksum of the
file, which a snapshot states before the file is read: the last four dead bytes are chosen to
restore it. They reveal no more than that checksum, and damage in the file still changes it.
"""

from array import array
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence
from zlib import crc32

from raftd.server.storage.bodies import BodyFile, Read

_BLOCK_BYTES = 1 << 20
_CRC_BYTES = 4


class DeadSpace:
    """The gaps between the bodies of a state. Add all of its bodies before the first read."""

    def __init__(self) -> None:
        # By file number. Both contain the start and the end of each range, in turns.
        self._live: defaultdict[int, array[int]] = defaultdict(lambda: array("q"))
        self._gaps: dict[int, array[int]] = {}

    def add_body(self, number: int, offset: int, size_bytes: int) -> None:
        """Record that a job uses this part of a file. Several jobs can use the same part."""
        live = self._live[number]
        if live and live[-1] == offset:
            live[-1] += size_bytes
        else:
            live.extend((offset, offset + size_bytes))

    def read_blanked(self, file: BodyFile, read: Read, offset: int, size: int) -> bytes:
        """Return a part of `file` without the content of its dead space."""
        gaps = self._find_gaps(file)
        data = _blank(read(offset, size), offset, gaps)
        if not gaps or not offset - _CRC_BYTES < (start := gaps[-1] - _CRC_BYTES) < offset + size:
            return data
        patch = _find_patch(read, gaps)[max(0, offset - start) :]
        position = max(0, start - offset)
        return (data[:position] + patch + data[position + len(patch) :])[: len(data)]

    def _find_gaps(self, file: BodyFile) -> Sequence[int]:
        if file.number not in self._gaps:
            live, gaps, position = self._live.pop(file.number, ()), array("q"), 0
            ranges = sorted(zip(live[::2], live[1::2], strict=True))
            for start, end in [*ranges, (file.size_bytes, file.size_bytes)]:
                if start > position:
                    gaps.extend((position, start))
                position = max(position, end)
            self._gaps[file.number] = gaps
        return self._gaps[file.number]


def _blank(data: bytes, offset: int, gaps: Sequence[int]) -> bytes:
    """Return the `data` at `offset` of a file, with zeros in the gaps."""
    blanked, data_end = bytearray(data), offset + len(data)
    for index in range(bisect_right(gaps, offset) // 2 * 2, len(gaps), 2):
        start, end = max(gaps[index], offset), min(gaps[index + 1], data_end)
        if start >= data_end:
            break
        blanked[start - offset : end - offset] = bytes(end - start)
    return bytes(blanked)


def _find_patch(read: Read, gaps: Sequence[int]) -> bytes:
    """Return the end of the last gap with which the blanked file keeps its checksum."""
    start, crc, blanked_crc = gaps[-1] - _CRC_BYTES, 0, 0
    assert start >= gaps[-2], "a gap has the size of at least one large body"
    for offset in range(0, start, _BLOCK_BYTES):
        data = read(offset, min(_BLOCK_BYTES, start - offset))
        crc, blanked_crc = crc32(data, crc), crc32(_blank(data, offset, gaps), blanked_crc)
    # CRC-32 adds the next four bytes to its register with XOR, so they can cancel any difference.
    patch = int.from_bytes(read(start, _CRC_BYTES), "little") ^ crc ^ blanked_crc
    return patch.to_bytes(_CRC_BYTES, "little")
