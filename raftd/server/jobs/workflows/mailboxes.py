"""The slots of signals in a journal, and the signals that a successor inherits (I83).

A mailbox is the checkpoint `mailbox:NAME`, and its values are `signal:NAME`, `signal#2:NAME`, and
so on without a gap. In a successor, the value of the mark is the id of the first job of the chain.

Reading a mailbox stores nothing, so each attempt reads the same values in the same order. The
worker reports how many it has read only when it deletes the job, so the same entry can pass the
others to a successor.
"""

from bisect import bisect_left
from collections import Counter
from itertools import count

from msgspec.structs import replace

from raftd.protocol.schema import checkpoint_names as names
from raftd.protocol.schema.checkpoint_names import DEADLINE, MAILBOX, SIGNAL
from raftd.protocol.schema.operations import ReadSignals, Signal
from raftd.server.jobs.workflows.journals import Journal, StoredCheckpoint


def find_slot(journal: Journal, name: str, is_mailbox: bool, awaits: tuple[str, ...] = ()) -> str:
    """Return the checkpoint for the next signal `name`. Only that of a mailbox is always free."""
    stored = journal.checkpoints
    if is_mailbox:  # a search needs no counter in the state
        uses = range(1, len(stored) + 1)
        taken = bisect_left(uses, True, key=lambda use: names.join(SIGNAL, name, use) not in stored)
        slots = (names.join(SIGNAL, name, use) for use in count(taken + 1))
        return next(slot for slot in slots if slot not in stored)
    for prefix, awaited, use, _ in map(names.parse, awaits):
        if (prefix, awaited) == (DEADLINE, name):  # a sleep, whose name can repeat
            return names.join(SIGNAL, name, use)
    return SIGNAL + name


def to_idempotency_key(journal: Journal, signal: Signal) -> str:
    """Return a key that is the same for a job and its successors, and has no line break."""
    mark = journal.checkpoints.get(MAILBOX + signal.name)
    first_id = mark.body if mark is not None and mark.body else b"%d" % signal.id
    return f"signal {first_id.decode()} {signal.name!a} {signal.key!a}"


def find_unread(journal: Journal, read: ReadSignals) -> dict[str, str]:
    """Return the checkpoints of the signals that a job has not read, with the signals' names.

    A signal without a value, or one that has ended a repeated sleep, is never unread.
    """
    unread, stored = {}, journal.checkpoints
    for slot, value in stored.items():
        if value.body and slot.startswith(SIGNAL[:-1]):
            _, name, use, _ = names.parse(slot)
            if use > read.get(name, 0) and (use == 1 or MAILBOX + name in stored):
                unread[slot] = name
    return unread


def find_inheritance(journal: Journal, id: int, read: ReadSignals) -> dict[str, StoredCheckpoint]:
    """Return the first checkpoints of the successor of job `id`: mailboxes and unread signals."""
    inherited = {
        name: replace(mark, body=mark.body or b"%d" % id)
        for name, mark in journal.checkpoints.items()
        if name.startswith(MAILBOX)
    }
    uses: Counter[str] = Counter()
    for slot, name in find_unread(journal, read).items():
        uses[name] += 1
        inherited[names.join(SIGNAL, name, uses[name])] = journal.checkpoints[slot]
    return inherited
