"""Messages that create and download a backup."""

from raftd.protocol.wire.client.base import BaseMessage, BaseRequest


class BackupRequest(BaseRequest, frozen=True, tag=13):
    """Create a snapshot that includes all acknowledged changes. The reply is a `BackupReply`."""


class BackupReply(BaseMessage, frozen=True, tag=44):
    """A backup of the state at log entry `index`.

    It expires after a minute without a `ChunkRequest`.
    """

    index: int
    size_bytes: int


class ChunkRequest(BaseRequest, frozen=True, tag=14):
    """Request the next bytes of a backup, starting at `offset`.

    The reply is a `Chunk` of up to 256 KiB.
    """

    index: int
    offset: int


class Chunk(BaseMessage, frozen=True, tag=45):
    data: bytes


class BackupJobRequest(BaseRequest, frozen=True, tag=42):
    """Request a job whose body is damaged in a backup. The reply is a `JobFound`.

    Unlike `JobRequest`, this needs the same permission as the backup.
    """

    since = 9

    job: int
