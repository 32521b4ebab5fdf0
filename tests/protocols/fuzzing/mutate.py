"""The corpus and its random mutations."""

from functools import cache
from pathlib import Path
from random import Random

import msgspec

CORPUS = Path(__file__).parent / "corpus.json"

#: Limits of integers, and type bytes of MessagePack with and without lengths.
_BYTES = (
    0,
    1,
    0x7F,
    0x80,
    0x8F,
    0x90,
    0x9F,
    0xA0,
    0xC0,
    0xC1,
    0xC4,
    0xC6,
    0xCB,
    0xCF,
    0xD3,
    0xD9,
    0xDB,
    0xDC,
    0xDD,
    0xDF,
    0xE0,
    0xFF,
)
_NUMBERS = (
    0,
    1,
    0x7FFF_FFFF,
    0x8000_0000,
    0xFFFF_FFFF,
    0x7FFF_FFFF_FFFF_FFFF,
    0x8000_0000_0000_0000,
    0xFFFF_FFFF_FFFF_FFFF,
)
_MAX_CHANGES = 4


@cache
def load_corpus() -> dict[str, list[bytes]]:
    """Return the examples of each kind of input."""
    return msgspec.json.decode(CORPUS.read_bytes(), type=dict[str, list[bytes]])


def mutate(data: bytes, others: list[bytes], random: Random) -> bytes:
    """Return a copy of `data` with a few random changes."""
    changed = bytearray(data)
    for _ in range(random.randrange(1, _MAX_CHANGES + 1)):
        _change(changed, others, random)
    return bytes(changed)


def _change(data: bytearray, others: list[bytes], random: Random) -> None:
    start = random.randrange(len(data) + 1)
    end = min(len(data), start + random.choice((1, 1, 2, 4, 8, 40)))
    match random.randrange(9):
        case 0 if start < len(data):
            data[start] ^= 1 << random.randrange(8)
        case 1 if start < len(data):
            data[start] = random.choice(_BYTES)
        case 2:
            data[start:start] = random.randbytes(random.choice((1, 2, 9)))
        case 3:
            del data[start:end]
        case 4:
            data[start:start] = data[start:end] * random.choice((1, 2, 50))
        case 5:
            del data[start:]
        case 6:
            size = random.choice((4, 8))
            data[start : start + size] = (random.choice(_NUMBERS) & ((1 << 8 * size) - 1)).to_bytes(
                size, random.choice(("big", "little"))
            )
        case 7:
            other = random.choice(others)
            begin = random.randrange(len(other) + 1)
            data[start:end] = other[begin : begin + random.choice((4, 30, 300))]
        case _:
            data[start:start] = bytes((random.choice(_BYTES),)) * random.choice((1, 60, 3_000))
