"""The progress of a chord, and the sending of its callback.

A chord has a store of its own, with one result record for each finished member, so a member that
runs twice counts once. The member that completes the header claims the chord, sends the
callback, and then marks the chord as ended. If its worker fails in between, the member is
redelivered, finds its own claim, and sends the callback again with the same idempotency key.

The result records of an unfinished chord form a *result set*. If it needs their space, the cluster
drops the whole set, and leaves a *tombstone*. The first member that finds the tombstone claims the
chord in the same way, and fails it. The idempotency key names the store of the members, and
therefore outlasts evictions.

A chord whose sender fails can never complete. The sender then marks it as *abandoned*, and the
members that it has sent remove their own result records.
"""

import logging
import re
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial, wraps
from math import inf
from typing import Any, NamedTuple

from celery import canvas, exceptions, states
from celery.app.task import Context
from celery.backends.base import Backend
from celery.canvas import Signature, maybe_signature
from celery.result import AsyncResult, GroupResult, allow_join_result, result_from_tuple
from kombu.exceptions import OperationalError
from kombu.utils.encoding import ensure_bytes

from raftd.client import Client, RaftdError
from raftd.client.brokers.batches import Steps, require
from raftd.client.brokers.follow_ups import persist
from raftd.client.brokers.result_links import to_members_key
from raftd.client.brokers.result_store import EVICTED_TOMBSTONE, ResultStore, describe_tombstone
from raftd.client.brokers.store_names import to_nested_name, to_set_name
from raftd.client.calls.base import Call
from raftd.client.errors import CONNECTION_ERRORS

log = logging.getLogger("raftd.celery")

DEFAULT_NAMESPACE = "celery"
#: Seconds for which an ended chord ignores redelivered tasks.
_ENDED_S = 3_600
_ENDED = b""
_ABANDONED = b"abandoned"
#: A size that no chord reaches.
_UNKNOWN_SIZE = 1 << 62
#: The part of a chord's key that names its result set. The cluster derives the same name from the
#: puts of released workers.
_SET_NAME = re.compile("chord-unlock-[^ ;]*")
#: The results of some reads, the size of the header or None, and the tombstone or None.
_Progress = tuple[list[Any], int | None, str | None]


class ChordCompletion(NamedTuple):
    """The outcomes of all members, the idempotency key for the callback, and the stored header.

    If the chord's result set has been dropped, `lacked` is its tombstone, and `outcomes` is empty.
    """

    outcomes: list[bytes]
    key: str = ""
    header: bytes | None = None
    lacked: str | None = None


def _to_store_name(namespace: str, part: str) -> str:
    if namespace == DEFAULT_NAMESPACE:  # stored results of this namespace are in this tube
        return f"{namespace};{part}"
    return to_nested_name(namespace, part)


class ChordState:
    """The stored state of the chord `key`, which expires after `ttl_s`. Methods are idempotent."""

    def __init__(
        self,
        client: Client,
        namespace: str,
        key: str,
        ttl_s: float | None,
        timeout_s: float | None = None,
    ) -> None:
        self.client = client
        self._values = ResultStore(client, namespace, timeout_s)
        self.run = self._values.run
        self._members = ResultStore(client, _to_store_name(namespace, key), timeout_s)
        self._added = ResultStore(client, _to_store_name(namespace, f"{key};added"), timeout_s)
        self._size_key, self._header_key, self._claim_key = (
            f"{key} {name}" for name in ("size", "header", "claim")
        )
        self._key, self._members_key, self._ttl_s = key, to_members_key(key), ttl_s
        self._set_name = to_set_name((_SET_NAME.findall(key) or [key])[0])
        # If the name of a tube is a digest, its result records form a separate result set with the
        # same name.
        stores = self._added, self._members, self._values
        self._tombstone_stores = list({store.tombstone_tube: store for store in stores}.values())

    def restart(self) -> None:
        """Let a chord run again. A frozen signature keeps its group id."""
        claim, link, *tombstones = self._values.call_all(
            self._values.read(self._claim_key),
            self._values.links.read(self._key),
            *self._read_tombstones(),
        )
        if claim in (_ENDED, _ABANDONED) or any(tombstone is not None for tombstone in tombstones):
            self._remove()
            deletions = (
                store.deleting_tombstone(self._set_name) for store in self._tombstone_stores
            )
            self.run(self._values.deleting(self._claim_key), *deletions)
        elif link is not None:
            self._values.delete(self._key)
        if EVICTED_TOMBSTONE in tombstones:  # that record cannot be removed; see `_find_tombstone`
            self.set_size(_UNKNOWN_SIZE)

    def abandon(self) -> None:
        """Remove the result records of a chord that lacks members, unless it has been claimed."""
        if self._values.add(self._claim_key, _ABANDONED, self._ttl_s):
            self._remove()

    def set_size(self, size: int) -> None:
        """Record the size of the header. Celery knows it only when it sends the last member."""
        self._values.set(self._size_key, b"%d" % size, self._ttl_s, set_name=self._set_name)

    def extend(self, member: str) -> None:
        """Record a member that a running member has added."""
        self._added.add(member, b"", self._ttl_s, set_name=self._set_name)

    def set_header(self, header: bytes) -> None:
        self._values.set(self._header_key, header, self._ttl_s, set_name=self._set_name)

    def recording(self, member: str, outcome: bytes, is_success: bool) -> Steps[bool]:
        """Record the outcome of a member. Return whether the member must call `complete`."""
        name = self._set_name
        is_new = yield from self._members.adding(member, outcome, self._ttl_s, set_name=name)
        if not is_new and is_success:  # an earlier attempt may have failed
            self._members.set(member, outcome, self._ttl_s, set_name=name)
        reads = self._members.read_count(), self._values.read(self._claim_key)
        (count, claim), size, tombstone = yield from self._reading(*reads)
        if claim == _ABANDONED:
            yield from self._members.deleting(member)
            # If the chord has been restarted meanwhile, the deleted result record can be of the new
            # run.
            (claim,) = yield from require(self._values.read(self._claim_key))
            return claim != _ABANDONED and (yield from self.recording(member, outcome, is_success))
        return claim is not None or tombstone is not None or (size is not None and count >= size)

    def complete(self, member: str) -> ChordCompletion | None:
        """Claim the chord if it is complete or dropped. Return None unless `member` must end it."""
        # Count first: a member extends the chord before it finishes.
        (count, added), size, tombstone = self._read(
            self._members.read_count(), self._added.read_count()
        )
        if tombstone is not None:
            return self._claim_failure(member, tombstone)
        if size is not None and count < size + added:
            return None
        key = None if size is None else self._claim(member, self._set_name)
        key = key or self._find_claim(member)
        outcomes = [] if key is None else self._members.values(count)
        # The result set can have been dropped during each of these steps.
        (header,), _, tombstone = self._read(self._values.read(self._header_key))
        if tombstone is not None:
            return self._claim_failure(member, tombstone)
        # Another attempt of this member may have ended the chord in the meantime.
        if key is None or len(outcomes) != count:
            return None
        return ChordCompletion(outcomes, key, header)

    def end(self, was_dropped: bool) -> None:
        """Record that the callback has been sent or has failed."""
        if was_dropped:  # members can still be running, and must not fail the chord again
            self._values.set(self._claim_key, _ENDED, self._ttl_s, set_name=self._failure_set_name)
        else:  # the record can be evicted. Without the size, no member can claim the chord again.
            self.run(self._values.deleting(self._size_key, self._members_key))
            self._values.set(self._claim_key, _ENDED, _ENDED_S)
        self._remove()

    @property
    def _failure_set_name(self) -> str:
        """The result set of the claim on a dropped chord. It is small, so it is evicted late."""
        return to_set_name(f"failed {self._set_name}")

    def _claim(self, member: str, set_name: str) -> str | None:
        """Claim the chord. Return the idempotency key of the claim, or None if it had one."""
        key = self._members.create_idempotency_key()
        claim = f"{key} {member}".encode()
        is_new = self._values.add(self._claim_key, claim, self._ttl_s, set_name=set_name)
        return key if is_new else None

    def _claim_failure(self, member: str, tombstone: str) -> ChordCompletion | None:
        self._claim(member, self._failure_set_name)
        return None if self._find_claim(member) is None else ChordCompletion([], lacked=tombstone)

    def _find_claim(self, member: str) -> str | None:
        """Return the idempotency key of the claim, or None unless `member` has made it."""
        claim = self._values.get(self._claim_key)
        if claim == _ENDED:
            self._remove()
        key, _, claimant = (claim or b"").decode().partition(" ")
        return key if claimant == member else None

    def _read_tombstones(self) -> list[Call[str | None]]:
        return [store.read_tombstone(self._set_name) for store in self._tombstone_stores]

    def _read(self, *reads: Call[Any]) -> _Progress:
        return self.run(self._reading(*reads))[0]

    def _reading(self, *reads: Call[Any]) -> Steps[_Progress]:
        """Perform `reads`, and then read the size and the tombstone, in one round trip."""
        results = yield from require(
            *reads, self._values.read(self._size_key), *self._read_tombstones()
        )
        size, *tombstones = results[len(reads) :]
        return (
            results[: len(reads)],
            size and int(size),
            _find_tombstone(tombstones, size is not None),
        )

    def _remove(self) -> None:
        keys = self._size_key, self._header_key, self._key, self._members_key
        clearing = self._members.clearing(), self._added.clearing()
        self.run(self._values.deleting(*keys), *clearing)


def _find_tombstone(tombstones: list[str | None], has_size: bool) -> str | None:
    """Return a dropped chord's tombstone. With a size, an evicted one is of an earlier run."""
    ignored = (None, EVICTED_TOMBSTONE) if has_size else (None,)
    return next((tombstone for tombstone in tombstones if tombstone not in ignored), None)


#: The chords to abandon if the innermost call that sends a chord fails.
_sent_chords: ContextVar[list[ChordState]] = ContextVar("raftd_sent_chords")


def abandon_on_error(chord: ChordState) -> None:
    """Abandon the chord that is being sent if one of its members cannot be sent."""
    _sent_chords.get([]).append(chord)


def _watch_sending(run: Callable[..., AsyncResult]) -> Callable[..., AsyncResult]:
    """Wrap the method that sends a chord. Celery does not report its errors to the backend."""

    @wraps(run)
    def send(*arguments: Any, **options: Any) -> AsyncResult:
        previous = _sent_chords.set([])
        try:
            return run(*arguments, **options)
        except (OperationalError, *CONNECTION_ERRORS):
            raise  # all members may have been stored
        except Exception:  # serializers and generators can raise any exception
            for chord in _sent_chords.get():
                with suppress(RaftdError):
                    chord.abandon()
            raise
        finally:
            _sent_chords.reset(previous)

    return send


canvas.chord.run = _watch_sending(canvas.chord.run)


class FinishedMember:
    """A task of a chord's header that has ended with `state` and `result`."""

    def __init__(
        self, backend: Backend, chord: ChordState, request: Context, state: str, result: Any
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

    def finish(self) -> None:
        """Record the outcome if necessary, and end the chord if this member is the last."""
        chord = self._chord
        if self._may_be_last is None:
            persist(chord.client, lambda: chord.run(self.recording()))
        if not self._may_be_last:
            return
        completion = persist(chord.client, partial(chord.complete, self._name))
        if completion is not None and _conclude(self._backend, self._request, completion):
            persist(chord.client, partial(chord.end, completion.lacked is not None))


def _conclude(backend: Backend, request: Context, completion: ChordCompletion) -> bool:
    """Send the callback, or fail the chord. Return whether the chord has ended."""
    callback = maybe_signature(request.chord, app=backend.app)
    outcomes, key, header, lacked = completion
    try:
        if lacked is not None:
            raise exceptions.ChordError(describe_tombstone(f"chord {request.group}", lacked))
        results = _unpack(backend, outcomes) if header is None else _join(backend, header, outcomes)
    except Exception as error:  # a member can have raised it
        _fail(backend, request.group, callback, error, "Join error")
        return True
    try:
        callback.apply_async([results], raftd_key=key)
    except Exception as error:  # for example, the results cannot be serialized
        _fail(backend, request.group, callback, error, "Callback error")
        return False  # the member's job is buried. A kick sends the callback again.
    return True


def _unpack(backend: Backend, outcomes: list[bytes]) -> list[object]:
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


def _join(backend: Backend, header: bytes, outcomes: list[bytes]) -> list[object]:
    """Return the results in the structure of the header. Raises the error of a failed member.

    The results come from the chord's outcomes, because the tasks' own results can be evicted.
    """
    members = {id: (state, result) for _, id, state, result in map(backend.decode, outcomes)}

    def resolve(node: AsyncResult | GroupResult) -> object:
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


def _fail(backend: Backend, group: str, callback: Signature, error: Exception, step: str) -> None:
    log.error("chord %r has failed: %r", group, error)
    if not isinstance(error, exceptions.ChordError):
        error = exceptions.ChordError(f"{step}: {error!r}")
    backend.chord_error_from_stack(callback, error)
