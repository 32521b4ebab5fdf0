"""The vote file, which keeps two copies (slots) of the state that must never be lost.

Each record is written and synced to `vote.a` and then to `vote.b`, before any message that depends
on it is sent. At least one slot is therefore always intact. A sequence number identifies the newer
one.
"""

import errno
import struct
from typing import Annotated
from zlib import crc32

import msgspec

from raftd.common.errors import UNDECODABLE, CorruptionError
from raftd.protocol.schema.levels import Since
from raftd.raft.messages import Position
from raftd.server.storage.filesystem import FileSystem, is_temporary, write_and_sync

_MAGIC = b"raftdvot"
_FORMAT = 1
_HEAD = struct.Struct("<8sIQII")  # magic, format, sequence, length, crc over all but magic and crc
VOTE_FILES = ("vote.a", "vote.b")


class ClockReadings(msgspec.Struct, frozen=True):
    """Simultaneous readings of log time and the system clocks, in milliseconds.

    `boot_ms` is the time since boot. `boot_id` is empty if the machine has no boot clock.
    """

    log_ms: int
    wall_ms: int
    boot_ms: int = 0
    boot_id: str = ""


class LogEnd(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The position after a durable batch of the log, and the index of the batch's last entry."""

    since = 10

    segment: int = 0
    offset: int = 0
    index: int = 0


class Identity(msgspec.Struct, frozen=True):
    """The identity and persistent state of a data directory.

    - `node`, `cluster` and `voters` come from the initial configuration. If they changed, new
      quorums might not overlap with those that this node was part of.
    - `term`, `voted_for` and `uncertain` (an uncertain log tail) are Raft's hard state.
    - `incarnation` counts the processes that have used the directory.
    - `segment` is the newest log segment, `first_segment` the oldest that is still needed.
    - `snapshot_index` is the index of a snapshot that has existed, and `log_end` a position that
      the log has reached. Recovery must reach both. Otherwise, data has been lost.
    - `committed` is the index and term of a recently committed entry.
    - `directory_id` is generated randomly for each directory. `cluster_id` is empty until the
      cluster's first entry has been committed.
    - `peers` are the directory ids of other nodes. A node with a new directory id has lost its disk
      (R28).
    - `has_users` records whether the cluster has had users. A new process, which does not know the
      state yet, must not treat unauthenticated clients as operators.
    - `clocks` is None until the node knows log time.
    - `positions` are the latest positions that other nodes have reported, and `reports_position`
      is whether this node may have reported its own (R36).
    - `is_retired` means that no node may use this directory again.
    - `diverged_index` is the entry at which the state differed from that of a majority, or 0. Only
      a snapshot after that entry is valid.
    - `has_unconfirmed_copy` means that the state stems from a leader's snapshot, and that no
      comparison has shown since then that other nodes have it too. `copied_from` is that leader,
      or 0 if it is unknown.

    Older versions of raftd ignore and drop unknown fields.
    """

    node: int = 0
    cluster: str = ""
    voters: tuple[int, ...] = ()
    term: int = 0
    voted_for: int = 0
    uncertain: bool = msgspec.field(default=False, name="doubtful")
    incarnation: int = 0
    segment: int = 0
    first_segment: int = 1
    snapshot_index: int = 0
    directory_id: bytes = b""
    cluster_id: bytes = b""
    peers: dict[int, bytes] = {}
    has_users: bool = False
    clocks: ClockReadings | None = None
    positions: dict[int, Position] = {}
    reports_position: bool = False
    is_retired: bool = False
    diverged_index: Annotated[int, Since(10)] = 0
    has_unconfirmed_copy: Annotated[bool, Since(10)] = False
    log_end: Annotated[LogEnd, Since(10)] = LogEnd()
    committed: Annotated[tuple[int, int], Since(10)] = (0, 0)
    copied_from: Annotated[int, Since(11)] = 0

    def has_diverged(self, snapshot_index: int) -> bool:
        """Return whether the state that follows from this snapshot has to be replaced."""
        return self.diverged_index > 0 and snapshot_index <= self.diverged_index


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Identity)


def encode_slot(sequence: int, identity: Identity) -> bytes:
    payload = _encoder.encode(identity)
    crc = crc32(payload, crc32(struct.pack("<IQI", _FORMAT, sequence, len(payload))))
    return _HEAD.pack(_MAGIC, _FORMAT, sequence, len(payload), crc) + payload


def decode_slot(data: bytes) -> tuple[int, Identity] | None:
    """Return the sequence number and the identity in a slot, or None if it is damaged.

    The record may be followed by the remaining bytes of an older, longer record.
    """
    if len(data) < _HEAD.size:
        return None
    magic, version, sequence, length, crc = _HEAD.unpack_from(data)
    payload = data[_HEAD.size : _HEAD.size + length]
    if magic != _MAGIC or len(payload) != length:
        return None
    if crc != crc32(payload, crc32(struct.pack("<IQI", version, sequence, length))):
        return None
    if version != _FORMAT:
        raise CorruptionError(f"unsupported vote file format {version} (supported: {_FORMAT})")
    try:
        return sequence, _decoder.decode(payload)
    except UNDECODABLE:
        return None


class VoteFile:
    """The vote file with both slots. `write` may run in another thread, one call at a time."""

    def __init__(self, fs: FileSystem, directory: str) -> None:
        self._fs = fs
        self._directory = directory
        self._paths = [f"{directory}/{name}" for name in VOTE_FILES]
        self._sequence = 0
        self._written = Identity()

    def read(self) -> Identity | None:
        """Return the newest complete record, or None. The files are not changed."""
        newest: Identity | None = None
        for slot in self.read_slots():
            if slot is not None and slot[0] > self._sequence:
                self._sequence, newest = slot
        return newest

    def read_slots(self) -> list[tuple[int, Identity] | None]:
        """Return both slots. A bad sector counts as damage if the other slot is intact."""
        slots, failure = [], None
        for path in self._paths:
            try:
                slots.append(decode_slot(self._fs.read(path)) if self._fs.exists(path) else None)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                slots.append(None)
                failure = error
        if failure is not None and not any(slots):
            raise failure
        return slots

    def repair(self, identity: Identity) -> None:
        """Write `identity`, the result of `read`, durably to both slots.

        The next write starts with slot a, so slot b must be intact first. After a failed fsync, the
        data that `read` returned may exist only in the kernel's page cache. If the slots are equal,
        slot a is durable but slot b might not be, because b is written last. If b is older, slot a
        might not be durable. Each slot is therefore rewritten only while the other one is known to
        be on disk.
        """
        record = encode_slot(self._sequence, identity)
        is_a_current, is_b_current = (
            slot == (self._sequence, identity) for slot in self.read_slots()
        )
        if not (is_a_current and is_b_current):
            write_and_sync(self._fs, self._paths[0], 0, record)
        if is_a_current:
            write_and_sync(self._fs, self._paths[1], 0, record)
        self._fs.sync_directory(self._directory)

    def write(self, identity: Identity) -> None:
        """Write both slots durably. After an OSError the process must exit (R17)."""
        self._sequence += 1
        self._written = identity
        record = encode_slot(self._sequence, identity)
        for path in self._paths:
            write_and_sync(self._fs, path, 0, record)

    def scrub(self) -> list[str]:
        """Rewrite the slots that differ from the last `write`, and return their paths."""
        record, damaged = encode_slot(self._sequence, self._written), []
        for path in self._paths:
            try:
                is_intact = self._fs.read_uncached(path, 0, len(record)) == record
            except OSError as error:
                is_intact = is_temporary(error)
            if not is_intact:
                damaged.append(path)
                write_and_sync(self._fs, path, 0, record)
                self._fs.sync_directory(self._directory)
        return damaged
