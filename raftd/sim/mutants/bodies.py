"""Mutants for body files."""

from __future__ import annotations

from typing import Any

from raftd.node.bodies import reader
from raftd.node.bodies.replies import HeldReplies, find_jobs_without_body
from raftd.node.snapshots.compaction import Compaction
from raftd.sim.mutants.registry import mutant
from raftd.storage.bodies import BodyFile, BodyFileWriter
from raftd.storage.incoming import IncomingSnapshot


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


@mutant("damaged body delivered", reader, "is_content", seed=302)
def _checksum_ignored(original: Any) -> Any:
    return lambda data, body: len(data) == len(body)


@mutant("reply overtakes one that waits for a body", HeldReplies, "deliver", seed=2)
def _replies_reordered(original: Any) -> Any:
    def deliver(self: HeldReplies, channel: Any, reply: object, send: Any) -> None:
        if find_jobs_without_body(reply):
            original(self, channel, reply, send)
        else:
            send()

    return deliver
