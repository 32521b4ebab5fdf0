"""The recent failures of each tube, grouped by the kind of their error."""

from collections import OrderedDict
from collections.abc import Callable, Iterable

from msgspec import Struct

from raftd.common.limits import MAX_ERROR_LENGTH, MAX_TRACEBACK_LENGTH
from raftd.server.jobs.tracking.error_kinds import classify, merge_titles, reduce_title
from raftd.server.node.monitoring.erasures import Erasure

#: The maximum number of kinds in a tube, and in all tubes (up to 12 MB). The kind whose last
#: failure is the oldest is removed.
MAX_KINDS_PER_TUBE = 20
MAX_KINDS = 1_500
#: The maximum number of task names in a kind.
MAX_TASKS = 5
#: The number of minutes that count as recent, including the current minute.
RECENT_MINUTES = 5
_MINUTE_MS = 60_000
_MAX_AGE_MS = 7 * 86_400_000


class ErrorKind(Struct, array_like=True, gc=False):
    """The failures of one kind in a tube. Times are log time.

    `tasks` and `minutes` count them by task name and by recent minute. `job`, `error` and
    `traceback` belong to the last failure. The texts are in UTF-8, which bounds their memory.
    `deleted` counts the failures whose job a framework has deleted, so that it cannot be replayed.
    By `lineage`, an erasure finds the last failure.
    """

    tube: str
    id: str
    first_ms: int
    last_ms: int = 0
    count: int = 0
    title: str = ""
    place: str = ""
    tasks: dict[str, int] = {}
    minutes: dict[int, int] = {}
    job: int = 0
    error: bytes = b""
    traceback: bytes = b""
    deleted: int = 0
    lineage: bytes = b""

    def count_recent(self, now_ms: int) -> int:
        before = now_ms // _MINUTE_MS - RECENT_MINUTES
        return sum(count for minute, count in self.minutes.items() if minute > before)

    def read_texts(self) -> tuple[str, str]:
        """Return the error and the traceback, without a character that was cut in two."""
        return self.error.decode(errors="ignore"), self.traceback.decode(errors="ignore")


class RecentErrors:
    """The kinds of errors in all tubes."""

    def __init__(self) -> None:
        #: By tube and id, in the order of their last failures.
        self.kinds: OrderedDict[tuple[str, str], ErrorKind] = OrderedDict()
        self._tubes: dict[str, dict[str, ErrorKind]] = {}
        #: Failures up to this log time are already counted. A node applies them again at startup.
        self._loaded_ms = -1

    def load(self, kinds: list[ErrorKind]) -> None:
        """Add saved kinds, in the order of their last failures."""
        for kind in kinds:
            self._insert(kind)
            self._loaded_ms = max(self._loaded_ms, kind.last_ms)

    def add(
        self,
        tube: str,
        job: int,
        task: str,
        error: str,
        traceback: str,
        now_ms: int,
        is_deleted: bool = False,
        lineage: bytes = b"",
    ) -> None:
        """Count a failure."""
        if now_ms <= self._loaded_ms:
            return
        id, title, place = classify(error, traceback)
        kind = self.kinds.get((tube, id))
        if kind is None:
            self._insert(kind := ErrorKind(tube, id, now_ms, title=title))
        self.kinds.move_to_end((tube, id))
        kind.count += 1
        kind.deleted += is_deleted
        kind.title = merge_titles(kind.title, title)
        kind.last_ms, kind.place, kind.job = now_ms, place, job
        kind.error, kind.lineage = error.encode()[:MAX_ERROR_LENGTH], lineage
        kind.traceback = traceback.encode()[-MAX_TRACEBACK_LENGTH:]
        if task and (task in kind.tasks or len(kind.tasks) < MAX_TASKS):
            kind.tasks[task] = kind.tasks.get(task, 0) + 1
        minute, minutes = now_ms // _MINUTE_MS, kind.minutes
        minutes[minute] = minutes.get(minute, 0) + 1
        if len(minutes) > RECENT_MINUTES:
            del minutes[min(minutes)]

    def erase(self, erasure: Erasure) -> None:
        """Remove the texts of the erased jobs. The counts of other failures remain."""
        for kind in list(self.kinds.values()):
            if erasure.covers(kind.last_ms, kind.job, kind.tube, kind.lineage):
                kind.title, kind.error = reduce_title(kind.title), b""
                kind.traceback = kind.lineage = b""
                if kind.count == 1:
                    self._remove(kind)

    def _insert(self, kind: ErrorKind) -> None:
        known = self._tubes.get(kind.tube, {})
        if len(known) >= MAX_KINDS_PER_TUBE:
            self._remove(min(known.values(), key=lambda old: (old.last_ms, old.count)))
        elif len(self.kinds) >= MAX_KINDS:
            self._remove(next(iter(self.kinds.values())))
        self.kinds[kind.tube, kind.id] = self._tubes.setdefault(kind.tube, {})[kind.id] = kind

    def _remove(self, kind: ErrorKind) -> None:
        del self.kinds[kind.tube, kind.id], self._tubes[kind.tube][kind.id]
        if not self._tubes[kind.tube]:
            del self._tubes[kind.tube]

    def find(self, tube: str, now_ms: int) -> list[ErrorKind]:
        """Return a tube's kinds of the last week, by number of recent failures, then by time."""
        return _sort(self._tubes.get(tube, {}).values(), now_ms)

    def find_in_all(self, is_selected: Callable[[str], bool], now_ms: int) -> list[ErrorKind]:
        """Do the same as `find`, for all selected tubes."""
        return _sort((kind for kind in self.kinds.values() if is_selected(kind.tube)), now_ms)


def _sort(kinds: Iterable[ErrorKind], now_ms: int) -> list[ErrorKind]:
    return sorted(
        (kind for kind in kinds if now_ms - kind.last_ms < _MAX_AGE_MS),
        key=lambda kind: (-kind.count_recent(now_ms), -kind.last_ms),
    )
