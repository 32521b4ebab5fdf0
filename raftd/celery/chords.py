"""The progress of a chord, and the sending of its callback.

A chord has a store of its own, with one value for each finished member, so a member that runs
twice counts once. The member that completes the set claims the chord, sends the callback, and then
marks the chord as ended. If its worker fails in between, the member is redelivered, finds its own
claim, and sends the callback again with the same idempotency key.

All values of an unfinished chord are pinned, so that the cluster does not evict them. The key names
the store of the members, and therefore outlasts evictions too.
"""

from __future__ import annotations

import logging
from functools import partial
from math import inf
from typing import Any, NamedTuple

from celery import exceptions, states
from celery.backends.base import Backend
from celery.canvas import maybe_signature
from celery.result import GroupResult, allow_join_result, result_from_tuple
from kombu.utils.encoding import ensure_bytes

from raftd.client import Client
from raftd.client.brokers.batches import Steps, run_steps
from raftd.client.brokers.follow_ups import persist
from raftd.client.brokers.result_store import ResultStore
from raftd.client.brokers.store_names import to_nested_name

log = logging.getLogger("raftd.celery")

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
        self.client = client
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

    def recording(self, member: str, outcome: bytes, is_success: bool) -> Steps[bool]:
        """Record the outcome of a member. Return whether the member must call `complete`."""
        is_new = yield from self._members.adding(member, outcome, self._ttl_s, is_pinned=True)
        if not is_new and is_success:  # an earlier attempt may have failed
            self._members.set(member, outcome, self._ttl_s, is_pinned=True)
        keys = self._size_key, self._claim_key
        count, (size, claim) = yield from self._members.counting(self._values, *keys)
        return claim is not None or (size is not None and count >= int(size))

    def complete(self, member: str) -> ChordCompletion | None:
        """Claim the chord if it is complete. Return None unless `member` must send the callback."""
        # Count first: a member extends the chord before it finishes.
        counting = self._members.counting(self._values, self._size_key)
        ((count, (size,)),) = run_steps(self.client, counting)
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


class FinishedMember:
    """A task of a chord's header that has ended with `state` and `result`."""

    def __init__(
        self, backend: Backend, chord: ChordState, request: Any, state: str, result: Any
    ) -> None:
        self._backend, self._chord, self._request = backend, chord, request
        # A header can repeat a frozen signature.
        self._name = f"{request.id} {request.group_index}"
        own = [request.group_index, request.id, state, backend.encode_result(result, state)]
        self._outcome = ensure_bytes(backend.encode(own))
        self._is_success = state == states.SUCCESS
        self._may_be_last: bool | None = None  # None until the outcome is recorded

    def recording(self) -> Steps[None]:
        """Record the outcome. These steps can share their round trips with those of the result."""
        steps = self._chord.recording(self._name, self._outcome, self._is_success)
        self._may_be_last = yield from steps

    def finish(self) -> bool:
        """Record the outcome if necessary, and send the callback if this member is the last.

        Return whether this has ended the chord.
        """
        chord = self._chord
        if self._may_be_last is None:
            persist(chord.client, lambda: run_steps(chord.client, self.recording()))
        if not self._may_be_last:
            return False
        completion = persist(chord.client, partial(chord.complete, self._name))
        return completion is not None and _end(self._backend, chord, self._request, completion)


def _end(backend: Backend, chord: ChordState, request: Any, completion: ChordCompletion) -> bool:
    """Send the callback, or fail the chord. Return whether the chord has ended."""
    callback = maybe_signature(request.chord, app=backend.app)
    header, outcomes = persist(chord.client, chord.get_header), completion.outcomes
    try:
        results = _unpack(backend, outcomes) if header is None else _join(backend, header, outcomes)
    except Exception as error:  # a member has raised it
        _fail(backend, request.group, callback, error, "Join error")
    else:
        try:
            callback.apply_async([results], raftd_key=completion.key)
        except Exception as error:  # for example, the results cannot be serialized
            _fail(backend, request.group, callback, error, "Callback error")
            return False  # the member's job is buried. A kick sends the callback again.
    persist(chord.client, chord.end)
    return True


def _unpack(backend: Backend, outcomes: list[bytes]) -> list[Any]:
    """Return the results in the order of the header. Raises ChordError if a member failed."""
    members = sorted(map(backend.decode, outcomes), key=lambda m: inf if m[0] is None else m[0])
    results = []
    for _, id, state, result in members:
        is_error = state in states.EXCEPTION_STATES
        value = backend.exception_to_python(result) if is_error else result
        if state in states.PROPAGATE_STATES:
            raise exceptions.ChordError(f"Dependency {id} raised {value!r}") from value
        results.append(value)
    return results


def _join(backend: Backend, header: bytes, outcomes: list[bytes]) -> list[Any]:
    """Return the results in the structure of the header. Raises the error of a failed member.

    The results come from the chord's outcomes, because the tasks' own results can be evicted.
    """
    members = {id: (state, result) for _, id, state, result in map(backend.decode, outcomes)}

    def resolve(node: Any) -> Any:
        if isinstance(node, GroupResult):
            return [resolve(child) for child in node.results]
        if node.id not in members:  # the task has not reported to this chord under its id
            with allow_join_result():
                return node.get(timeout=backend.app.conf.result_chord_join_timeout)
        state, result = members[node.id]
        value = backend.exception_to_python(result) if state in states.EXCEPTION_STATES else result
        if state in states.PROPAGATE_STATES:
            raise value
        return value

    return [
        resolve(node) for node in result_from_tuple(backend.decode(header), backend.app).results
    ]


def _fail(backend: Backend, group_id: str, callback: Any, error: Exception, step: str) -> None:
    log.error("chord %r has failed: %r", group_id, error)
    if not isinstance(error, exceptions.ChordError):
        error = exceptions.ChordError(f"{step}: {error!r}")
    backend.chord_error_from_stack(callback, error)
