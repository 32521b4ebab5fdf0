"""Backups over HTTP (`/v1/backup`), in the format of `raftd backup`."""

from twisted.internet.interfaces import IPushProducer
from zope.interface import implementer

from raftd.common.clock import Clock
from raftd.raft.messages import Snapshot
from raftd.server.listeners.auth.read_permissions import check_operator
from raftd.server.listeners.runtime.deferreds import back_up
from raftd.server.node.node import Node
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.routing import RAW, RequiredPermission, RoutedRequest, route
from raftd.server.web.http.site import StreamedReply
from raftd.server.web.v1.base import QueueApi

#: The maximum time in seconds to write the snapshot.
SNAPSHOT_TIMEOUT_S = 60.0


class BackupApi(QueueApi):
    @route(
        "GET",
        "/v1/backup",
        RequiredPermission.OPERATE,
        reply_type=bytes,
        kind=RAW,
        problems=("no-snapshot",),
    )
    async def _back_up(self, request: RoutedRequest) -> None:
        """Download a backup for `raftd restore`."""
        call = request.call
        if call.is_cross_site:  # a link on another site could start a download of all data
            raise Rejected("cross-site")
        with self._exchange(request) as exchange:  # without a majority, fail as soon as any read
            if not await exchange.read(check_operator(exchange.permissions)):
                raise Rejected("not-authorized")
        with self._exchange(request, SNAPSHOT_TIMEOUT_S) as exchange:
            snapshot, problem = await exchange.wait(back_up(self._node))
        if snapshot is None:
            raise Rejected("no-snapshot", problem)
        download = _Download(self._node, self._clock, snapshot)
        headers = {
            "Content-Length": str(snapshot.size_bytes),
            "Content-Disposition": f'attachment; filename="raftd-{snapshot.index}.backup"',
        }
        download.begin(call.stream(RAW, download, headers))
        call.on_login_ended = download.abort


@implementer(IPushProducer)
class _Download:
    """A producer that sends a snapshot in chunks, as fast as the client reads it."""

    def __init__(self, node: Node, clock: Clock, snapshot: Snapshot) -> None:
        self._node = node
        self._clock = clock
        self._snapshot = snapshot
        self._stream: StreamedReply | None = None
        self._sent_bytes = 0
        self._is_paused = self._is_reading = False

    def begin(self, stream: StreamedReply | None) -> None:
        """Start sending. `stream` is None if there is nothing to send, because the client has
        disconnected or has sent a HEAD request."""
        self._stream = stream
        self._read()

    def _read(self) -> None:
        if self._stream is None or self._is_paused or self._is_reading:
            return
        if self._sent_bytes == self._snapshot.size_bytes:
            stream, self._stream = self._stream, None
            stream.finish()
        elif self._node.read_backup_chunk(
            self._snapshot.index, self._sent_bytes, self._chunk_read, includes_damaged=False
        ):
            self._is_reading = True
        else:
            self.abort()  # the snapshot was removed

    def _chunk_read(self, data: bytes) -> None:
        self._is_reading = False
        if not data:  # a file is unreadable or damaged; only `raftd backup` can replace it
            self.abort()
        elif self._stream is not None:
            self._sent_bytes += len(data)
            self._stream.write(data)
            self._clock.callLater(0, self._read)

    def abort(self) -> None:
        """Abort the connection, so that the client detects that the file is incomplete."""
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.abort()

    def pauseProducing(self) -> None:
        self._is_paused = True

    def resumeProducing(self) -> None:
        self._is_paused = False
        self._clock.callLater(0, self._read)

    def stopProducing(self) -> None:
        """Stop after a client disconnect."""
        self._stream = None
