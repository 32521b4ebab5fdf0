"""The data that a stored value carries behind its JSON: the checksums of a call, and traits.

A signal or a result has no place beside its body. The trailer therefore consists of white space,
which every reader of JSON skips, in any language and version. A space is the bit 0, and a tab is 1:

    JSON [16 bits for each checksum] [a line feed, and the bits of the traits]
"""

import re

_CHECKSUM_BITS = 16
_BYTES = [f"{byte:08b}".replace("0", " ").replace("1", "\t").encode() for byte in range(256)]
_TO_DIGITS = bytes.maketrans(b" \t", b"01")
#: Traits begin with the bits 01111, whether or not they are compressed.
_TRAITS = re.compile(rb" \t{4}[ \t]{3}(?:[ \t]{8})++")


def encode_checksum(checksum: int) -> bytes:
    return _BYTES[checksum >> 8 & 255] + _BYTES[checksum & 255]


def encode_traits(traits: bytes) -> bytes:
    return b"\n" + b"".join(_BYTES[byte] for byte in traits)


def split_traits(body: bytes) -> tuple[bytes, bytes]:
    """Return a body without its traits, and the traits."""
    rest, separator, bits = body.rpartition(b"\n")
    if not (separator and _TRAITS.fullmatch(bits)):
        return body, b""
    return rest, int(bits.translate(_TO_DIGITS), 2).to_bytes(len(bits) // 8)


def has_checksums(checksums: bytes, body: bytes) -> bool:
    """Return whether `checksums` include all those in the trailer of `body`."""
    rest = split_traits(body)[0]
    return _split_checksums(rest[len(rest.rstrip()) :]) <= _split_checksums(checksums)


def _split_checksums(bits: bytes) -> set[bytes]:
    ends = range(_CHECKSUM_BITS, len(bits) + 1, _CHECKSUM_BITS)
    return {bits[end - _CHECKSUM_BITS : end] for end in ends}
