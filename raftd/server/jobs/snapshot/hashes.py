"""The hashes by which nodes compare their states (`raftd/server/node/peers/comparison`).

Nodes that have applied the same entries have the same hashes, regardless of their versions, their
restarts, the locations of their bodies and the order of their tables. A change to either hash
therefore needs a feature level.
"""

from collections.abc import Iterator
from hashlib import blake2b
from typing import Any

from raftd.server.jobs.capacity.memory_estimate import estimate_shared_bytes
from raftd.server.jobs.levels import upgrade_sweep
from raftd.server.jobs.snapshot import format as p
from raftd.server.jobs.snapshot.write import list_pieces
from raftd.server.jobs.state import Queue

_HASH_BYTES = 16
#: Number of items between two results of `compute_digest`.
_ITEMS_PER_RESULT = 50_000


def is_comparable(queue: Queue) -> bool:
    """Return whether the state must be the same on all nodes."""
    return upgrade_sweep.has_ended(queue)


def summarize(queue: Queue) -> bytes:
    """Return the *summary*: a hash of the counters and the sizes of the tables, in constant time.

    A command that has different effects on two nodes almost always changes one of these numbers.
    """
    counts, clients, policies = queue.counts, queue.clients, queue.policies
    numbers = (
        (queue.now_ms, queue.last_id, queue.last_token, queue.total_jobs, queue.job_timeouts),
        (counts.ready, counts.blocked, counts.reserved, counts.delayed, counts.buried),
        (queue.bodies.total_bytes, estimate_shared_bytes(queue), queue.kept.size_bytes),
        (queue.is_memory_low, queue.is_disk_space_low, queue.timers.count),
        (len(queue.tubes), queue.watches, len(clients.sessions), clients.last_number),
        (policies.last_version, policies.died, policies.expired, policies.dropped, policies.dead),
        (len(policies.unique), len(policies.finished.jobs), len(queue.keys.used)),
        (queue.schedules.last_version, len(queue.schedules.by_name), len(queue.access.users)),
        sorted(row for row in queue.tracking.departures.items() if row[1]),
    )
    return _hash(numbers)


def compute_digest(queue: Queue) -> Iterator[bytes]:
    """Compute the *digest*: a hash of all items that a snapshot would contain.

    The last result is the digest. The earlier ones are empty, and show that the work progresses.
    """
    total = 0
    for count, item in enumerate(_list_items(queue), 1):
        total += int.from_bytes(_hash(item))  # a sum does not depend on the order
        if not count % _ITEMS_PER_RESULT:
            yield b""
    yield (total % (1 << 8 * _HASH_BYTES)).to_bytes(_HASH_BYTES)


def _list_items(queue: Queue) -> Iterator[object]:
    tube_names = list(queue.tubes)
    # Pieces of the smallest size have one item each.
    for piece in list_pieces(queue, piece_bytes=1, omit_locations=True):
        if type(piece) is p.JobsPiece:
            row: Any = piece.rows[0]
            yield row[0], tube_names[row[1]], row[2:]
        else:
            yield piece


def _hash(value: object) -> bytes:
    return blake2b(p.encode(value), digest_size=_HASH_BYTES).digest()
