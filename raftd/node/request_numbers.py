"""The numbers that match replies of other nodes to this node's requests."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count


def generate_request_numbers(incarnation: int, used: int = 0) -> Iterator[int]:
    """Yield the 63-bit numbers for the requests of a process, after the first `used` numbers.

    A late reply to an earlier process must not match a request of this process. The upper half is
    therefore the incarnation, and the lower half wraps around instead of overflowing into it.
    """
    upper = (incarnation % (1 << 31)) << 32
    return (upper + number % (1 << 32) for number in count(used + 1))
