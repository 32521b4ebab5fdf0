"""Body files are read without their dead space, but with their checksum."""

from random import Random
from zlib import crc32

import pytest

from raftd.server.node.snapshots.dead_space import DeadSpace
from raftd.server.storage.bodies import BodyFile

BODY_BYTES = 512
CONTENT = Random(1).randbytes(6 * BODY_BYTES)
FILE = BodyFile(7, len(CONTENT), crc32(CONTENT))


def read_blanked(content: bytes, live: list[int], chunk_bytes: int) -> bytes:
    dead_space = DeadSpace()
    for position in live:
        dead_space.add_body(FILE.number, position * BODY_BYTES, BODY_BYTES)
    return b"".join(
        dead_space.read_blanked(FILE, lambda at, size: content[at : at + size], at, chunk_bytes)
        for at in range(0, len(content), chunk_bytes)
    )


@pytest.mark.parametrize("chunk_bytes", [1, 3, 511, 512, 10_000])
@pytest.mark.parametrize("live", [[], [0], [5], [4, 1, 2, 1, 2], [0, 2, 4], [5, 0, 1, 2, 3, 4]])
def test_only_live_bodies_and_the_checksum_remain(live, chunk_bytes):
    data = read_blanked(CONTENT, live, chunk_bytes)
    assert (len(data), crc32(data)) == (FILE.size_bytes, FILE.crc)
    last_dead = max({*range(6)} - {*live}, default=None)
    for position in range(6):
        part = slice(position * BODY_BYTES, (position + 1) * BODY_BYTES)
        if position in live:
            assert data[part] == CONTENT[part]
        else:
            assert not any(data[part][: -4 if position == last_dead else None])


@pytest.mark.parametrize("position", range(6))
def test_damage_still_changes_the_checksum(position):
    content = bytearray(CONTENT)
    content[position * BODY_BYTES + 9] ^= 1
    assert crc32(read_blanked(bytes(content), [1, 3, 5], 700)) != FILE.crc
