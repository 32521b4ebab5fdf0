"""The calls of an erasure, and the decision when it is complete."""

import time
from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from raftd.client.calls import arguments
from raftd.client.calls.base import Call, check
from raftd.client.errors import NotAuthorized, TimedOut
from raftd.client.retry import Duration
from raftd.common.errors import RaftdError
from raftd.common.limits import MAX_REPLAY_JOBS
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.operations import Erase

#: Seconds between the scans while cancelled jobs are still running.
PAUSE_S = 0.5
#: An id that selects nothing, so that an empty selection still learns of missing rights.
_NO_JOB = 1 << 49
_ANCESTORS = "these ancestors stay, or their records, and can have a copy of a result or error: "


class ErasureScans:
    """The progress of `Client.erase`. `done` counts the erased jobs. Raises Refused."""

    def __init__(
        self,
        tubes: str,
        headers: Mapping[str, str] | None,
        ids: Iterable[int] | None,
        timeout: Duration,
        is_dry_run: bool,
    ) -> None:
        erase = Erase(arguments.text("tubes", tubes), arguments.headers(headers))
        erase = replace(erase, is_dry_run=bool(is_dry_run))
        self._scans = [erase]
        if ids is not None:
            batches = arguments.id_batches(sorted(set(ids)) or [_NO_JOB], MAX_REPLAY_JOBS)
            self._scans = [replace(erase, ids=tuple(batch)) for batch in batches]
        for scan in self._scans:
            check(scan)
        self.done = self._running = 0
        self._parents: set[int] = set()
        self._is_dry_run = is_dry_run
        self._is_denied = False
        self._last = r.Erased(0, 0, False, 0, False)
        self._timeout_s = arguments.milliseconds("timeout", timeout) / 1000
        self._deadline_s = 0.0

    def list_calls(self) -> Iterator[Call[None]]:
        """Yield the steps of the remaining scans. Each must be complete before the next."""
        scans, self._scans, self._running = self._scans, [], 0
        for scan in scans:
            running = self._running
            yield Call(scan, r.Erased, self._step_ended)
            while not self._last.is_done:
                yield Call(replace(scan, after=self._last.after), r.Erased, self._step_ended)
            if self._running > running:
                self._scans.append(scan)

    def _step_ended(self, reply: r.Erased) -> None:
        self._last = reply
        self.done += reply.done
        self._running += reply.running
        self._is_denied |= reply.is_denied
        self._parents.update(reply.parents)

    def must_repeat(self) -> bool:
        """Return whether to wait for running jobs. Raises an error if data has to be left."""
        self._deadline_s = self._deadline_s or time.monotonic() + self._timeout_s
        incomplete = f"the erasure is incomplete (jobs erased: {self.done})"
        if self._is_dry_run:
            incomplete = f"the erasure would be incomplete (jobs to erase: {self.done})"
        if self._running and time.monotonic() < self._deadline_s:
            return True
        parents = _ANCESTORS + ", ".join(map(str, sorted(self._parents)))
        remark = f"; {parents}" if self._parents else ""
        if self._running:
            raise TimedOut(
                f"{incomplete}: {self._running} are cancelled, but still run; repeat it when they "
                f"have ended{remark}"
            )
        if self._is_denied:
            raise NotAuthorized(
                f"{incomplete}: it needs the right manage on the whole pattern, and on the tubes "
                f"of dead letters and children; see `raftd user whoami`{remark}"
            )
        if self._parents:
            raise RaftdError(f"{incomplete}: {parents}")
        return False
