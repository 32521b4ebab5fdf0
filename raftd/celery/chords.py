"""The progress of a chord.

A chord has a store of its own, with one value for each finished member, so a member that runs
twice counts once. The member that completes the set claims the chord, sends the callback, and then
marks the chord as ended. If its worker fails in between, the member is redelivered, finds its own
claim, and sends the callback again with the same idempotency key.

All values of an unfinished chord are pinned, so that the cluster does not evict them. The key names
the store of the members, and therefore outlasts evictions too.
"""

from __future__ import annotations

from typing import NamedTuple

from raftd.client import Client
from raftd.client.brokers.result_store import ResultStore
from raftd.client.brokers.store_names import to_nested_name

DEFAULT_NAMESPACE = "celery"
#: Seconds for which an ended chord ignores redelivered tasks.
_ENDED_S = 3_600
_ENDED = b""


class ChordCompletion(NamedTuple):
    """The outcomes of all members, and the idempotency key for the callback."""

    outcomes: list[bytes]
    key: str


def _to_store_name(namespace: str, part: str) -> str:
    if namespace == DEFAULT_NAMESPACE:  # workers of version 0.3 must find the same tube
        return f"{namespace};{part}"
    return to_nested_name(namespace, part)


class ChordState:
    """The stored state of the chord `key`, which expires after `ttl_s`. Methods are idempotent."""

    def __init__(self, client: Client, namespace: str, key: str, ttl_s: float | None) -> None:
        self._values = ResultStore(client, namespace)
        self._members = ResultStore(client, _to_store_name(namespace, key))
        self._added = ResultStore(client, _to_store_name(namespace, f"{key};added"))
        self._size_key, self._header_key, self._claim_key = (
            f"{key} {name}" for name in ("size", "header", "claim")
        )
        self._ttl_s = ttl_s

    def restart(self) -> None:
        """Let a chord that has ended run again. A frozen signature keeps its group id."""
        if self._values.get(self._claim_key) == _ENDED:
            self._remove()
            self._values.delete(self._claim_key)

    def set_size(self, size: int) -> None:
        """Record the size of the header. Celery knows it only when it sends the last member."""
        self._values.set(self._size_key, b"%d" % size, self._ttl_s, is_pinned=True)

    def extend(self, member: str) -> None:
        """Record a member that a running member has added."""
        self._added.add(member, b"", self._ttl_s, is_pinned=True)

    def set_header(self, header: bytes) -> None:
        self._values.set(self._header_key, header, self._ttl_s, is_pinned=True)

    def get_header(self) -> bytes | None:
        return self._values.get(self._header_key)

    def finish(self, member: str, outcome: bytes, is_success: bool) -> ChordCompletion | None:
        """Record the outcome of a member. Return None unless it must send the callback."""
        if not self._members.add(member, outcome, self._ttl_s, is_pinned=True) and is_success:
            # An earlier attempt may have failed.
            self._members.set(member, outcome, self._ttl_s, is_pinned=True)
        # Count first: a member extends the chord before it finishes.
        count, size = self._members.count_and_get(self._values, self._size_key)
        if size is not None and count >= int(size) and count >= int(size) + self._added.count():
            own_claim = f"{self._members.create_idempotency_key()} {member}".encode()
            self._values.add(self._claim_key, own_claim, self._ttl_s, is_pinned=True)
        elif size is not None:
            return None
        claim = self._values.get(self._claim_key)
        if claim == _ENDED:
            self._remove()
        key, _, claimant = (claim or b"").decode().partition(" ")
        if claimant != member:
            return None
        outcomes = self._members.values(count)
        # Another attempt of this member may have ended the chord in the meantime.
        return ChordCompletion(outcomes, key) if len(outcomes) == count else None

    def end(self) -> None:
        """Record that the callback has been sent or has failed."""
        # The mark can be evicted. Without the size, no member can claim the chord again.
        self._values.delete(self._size_key)
        self._values.set(self._claim_key, _ENDED, _ENDED_S)
        self._remove()

    def _remove(self) -> None:
        self._values.delete(self._size_key)
        self._values.delete(self._header_key)
        self._members.clear()
        self._added.clear()
