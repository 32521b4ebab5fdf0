"""Read bodies from this node's files, with read-ahead."""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple
from zlib import crc32

from raftd.server.jobs.model.job import StoredBody
from raftd.server.node.state import NodeState
from raftd.server.storage.bodies import body_path

#: Called with a body, or with None if it is unavailable.
OnBody = Callable[[bytes | None], None]

#: Number of blocks that are kept, so that several tubes can be drained at the same time.
_CACHED_BLOCKS = 16
#: Number of consecutive temporary errors after which a warning is logged.
_REPORTED_ERRORS = 5


class _Block(NamedTuple):
    file: int
    offset: int
    data: bytes


def is_content(data: bytes, body: StoredBody) -> bool:
    """Return whether `data` has the size and checksum of `body`."""
    return len(data) == body.size_bytes and crc32(data) == body.crc


class BodyReader:
    """A queue of reads. One read is in progress at a time, and its block serves the next ones.

    A read that fails with a temporary error is repeated on the next `tick`.
    """

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._files = node.store.bodies
        self._queue: deque[tuple[StoredBody, OnBody]] = deque()
        self._blocks: deque[_Block] = deque(maxlen=_CACHED_BLOCKS)
        self._errors = 0
        self._should_repeat = False

    @property
    def files_in_use(self) -> set[int]:
        """The numbers of the files with a pending read."""
        return {body.file for body, _ in self._queue}

    def read(self, body: StoredBody, done: OnBody) -> None:
        """Call `done` with the content of `body`, possibly at once.

        If the body is damaged, its file is marked, and `done` is called with None.
        """
        self._queue.append((body, done))
        if len(self._queue) == 1:
            self._advance()

    def tick(self) -> None:
        """Repeat the read that has failed, if any."""
        if self._should_repeat:
            self._should_repeat = False
            self._advance()

    def _advance(self) -> None:
        while self._queue:
            body = self._queue[0][0]
            data = self._find_cached(body)
            if data is None:
                size = max(body.size_bytes, self._node.config.limits.read_ahead_bytes)
                on_read = partial(self._node.run_guarded, self._block_read, body)
                on_error = partial(self._node.run_guarded, self._read_failed, body)
                self._files.read(body.file, body.offset, size, on_read, on_error)
                return
            self._finish_first(data)

    def _find_cached(self, body: StoredBody) -> bytes | None:
        for file, offset, block in self._blocks:
            if file == body.file and 0 <= (start := body.offset - offset) < len(block):
                data = block[start : start + body.size_bytes]
                if is_content(data, body):
                    return data
        return None

    def _read_failed(self, body: StoredBody, error: BaseException) -> None:
        self._should_repeat = True
        self._errors += 1
        if self._errors == _REPORTED_ERRORS:
            path = body_path(self._files.directory, body.file)
            reason = getattr(error, "strerror", None) or type(error).__name__
            self._node.note(f"cannot read {path}: {reason}; retrying", is_warning=True)

    def _block_read(self, body: StoredBody, block: bytes) -> None:
        self._errors = 0
        data = block[: body.size_bytes]
        if len(block) > len(data):
            self._blocks.appendleft(_Block(body.file, body.offset, block))
        is_intact = is_content(data, body)
        if not is_intact:
            self._files.mark_damaged(body.file)
        self._finish_first(data if is_intact else None)
        self._advance()

    def _finish_first(self, data: bytes | None) -> None:
        # The read stays in the queue during its callback, so that calls of `read` do not nest.
        self._queue[0][1](data)
        self._queue.popleft()
