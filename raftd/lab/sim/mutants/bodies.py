"""Mutants for body files."""

from typing import Any

from raftd.lab.sim.mutants.registry import mutant
from raftd.server.jobs.handlers import damaged_bodies
from raftd.server.node.bodies import reader
from raftd.server.node.bodies.file_repair import BodyRepair
from raftd.server.node.bodies.held_replies import HeldReplies, find_jobs_without_body
from raftd.server.node.snapshots.compaction import Compaction
from raftd.server.storage import bodies
from raftd.server.storage.bodies import BodyFile, BodyFileWriter
from raftd.server.storage.incoming_snapshot import IncomingSnapshot
from raftd.server.storage.snapshots import Snapshots


@mutant("body file deleted while a snapshot needs it", Compaction, "_remove_older")
def _file_deleted_too_early(original: Any) -> Any:
    def remove_older(self: Compaction) -> None:
        self._store.bodies.drop_unused(self._node.machine.bodies.files)()
        original(self)

    return remove_older


@mutant("snapshot taken before its bodies are durable", BodyFileWriter, "close", seed=2)
def _closed_without_fsync(original: Any) -> Any:
    def close(self: BodyFileWriter) -> BodyFile:
        self._fs.sync_directory(self._directory)
        return BodyFile(self.number, self.size_bytes, self._crc)

    return close


@mutant("snapshot installed before its bodies are durable", IncomingSnapshot, "_write", seed=12)
def _received_without_fsync(original: Any) -> Any:
    return lambda self, path, offset, data, should_sync=False: original(self, path, offset, data)


@mutant("damaged body delivered", reader, "is_content", seed=2)
def _checksum_ignored(original: Any) -> Any:
    return lambda data, body: len(data) == len(body)


@mutant("reply overtakes one that waits for a body", HeldReplies, "deliver", seed=2)
def _replies_reordered(original: Any) -> Any:
    def deliver(self: HeldReplies, channel: Any, reply: object, send: Any) -> None:
        if find_jobs_without_body(reply):
            original(self, channel, reply, send)
        else:
            send(reply)

    return deliver


@mutant("damaged body file not sent", Snapshots, "fetch", seed=12)
def _damaged_file_not_sent(original: Any) -> Any:
    return lambda self, snapshot, offset, done, *_: original(self, snapshot, offset, done, False)


@mutant("own copy replaced by a damaged one", BodyRepair, "keep_own_copies", seed=182)
def _own_copy_replaced(original: Any) -> Any:
    return lambda self, machine: self.restart()


@mutant("damaged job closes its connection", HeldReplies, "_set_aside", seed=2)
def _connection_closed(original: Any) -> Any:
    return lambda self, channel, held, job: self._gateway.abandon(channel)


@mutant(
    "damaged job keeps the credit of its subscription",
    damaged_bodies,
    "_refund_credit",
    detected_by_simulator=False,
)
def _credit_not_refunded(original: Any) -> Any:
    return lambda queue, wait, command: None


@mutant("temporary read error taken for damage", bodies, "read_padded", seed=2)
def _temporary_error_is_damage(original: Any) -> Any:
    def read_padded(read: Any, path: str, offset: int, size: int) -> Any:
        try:
            return original(read, path, offset, size)
        except OSError:
            return bytes(size)

    return read_padded
