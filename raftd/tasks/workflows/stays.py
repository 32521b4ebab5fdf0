"""A short wait in the worker, which spares a job with many checkpoints the replay of all of them.

The deadline of the wait is stored as for a suspension, and the job is suspended as soon as the
cluster advises it (`raftd/server/jobs/workflows/stays.py`).
"""

from collections.abc import Callable
from math import inf

from raftd.client import RaftdError
from raftd.tasks.workflows.journal import AttemptJournal, Effect, Operation, State
from raftd.tasks.workflows.store import JournalStore

#: Fewer checkpoints are replayed in about the time that a suspension needs anyway.
MIN_CHECKPOINTS = 100
MAX_WAIT_S = 1.0
#: The age at which an attempt no longer stays, so that it frees its locks and its memory.
MAX_ATTEMPT_S = 60.0
#: Seconds for which the cluster's permission lasts.
PERMISSION_S = 0.1


class Stay:
    """The short waits of an attempt."""

    def __init__(
        self,
        journal: AttemptJournal,
        store: JournalStore,
        now: Callable[[], float],
        effect: Effect,
    ) -> None:
        self._journal = journal
        self._store = store
        self._now = now
        self._effect = effect
        self._end_s = now() + MAX_ATTEMPT_S
        #: The time at which the permission needs `renew`.
        self.renewal_s = -inf

    def is_possible(self, operations: list[Operation]) -> bool:
        """Return whether the attempt can continue, although all its `operations` are parked."""
        journal, now_s = self._journal, self._now()
        if len(journal.stored) < MIN_CHECKPOINTS or journal.error or journal.unsaved:
            return False
        # Only a suspension reports a mistake or a failed try, and learns of the end of a child.
        if self._effect.description:
            return False
        if any(each.kind != "wait" or each.state is not State.WAITING for each in operations):
            return False
        is_short = any(each.end_s <= now_s + MAX_WAIT_S for each in operations)
        return is_short and now_s < self._end_s and not self._store.is_worker_wanted

    async def renew(self) -> None:
        """Ask the cluster for permission, and read the signals that have arrived."""
        try:
            is_permitted = await self._store.ask_to_stay()
        except RaftdError:  # the suspension reports a lasting problem
            is_permitted = False
        if is_permitted:
            self.renewal_s = self._now() + PERMISSION_S
        else:
            self._end_s = -inf
