"""The memory in bytes that each kind of item in the queue uses, without its texts and body.

These numbers decide which puts are accepted, and all nodes must agree on that, so changing one
requires a feature level. `tests/packages/server/jobs/policies/test_memory.py` checks that they are
upper bounds.
"""

from collections.abc import Iterable

from raftd.common.limits import MAX_PROGRESS_LENGTH, MIN_STORED_BODY_BYTES

JOB = 350
ACTIVITY = 150
LARGE_BODY = 120
TIMER = 110
#: The next three include their timers.
RESERVATION = 90 + TIMER
ATTEMPT = 200 + MAX_PROGRESS_LENGTH + TIMER
POLICY_RECORD = 290 + TIMER
UNIQUE_KEY = 60
TTL = 50
OWN_EXPIRY = 110
DETAILS = 200
HEADER = 220
LINK_KEYS = 220
TRAITS = 120
LINK_KEY = 60
MEMBER = 250
GROUP = 950
TUBE_GROUPS = 1_000
PARENT = 500 + TIMER
PENDING_CHILD = 110
CHILD = 9
IDEMPOTENCY_KEY = 510
KEY_PROTECTION = 100
RESULT = 570
#: A result that is kept for a parent, and is therefore in fewer indexes.
PINNED_RESULT = 530
RESULT_RECORD = 530
RESULT_SET = 1_000
#: A tube with result records, and its rows in their tables. Each owner who uses it pays this.
RECORD_TUBE = 1_550
ERROR = 160
#: The row and the index entry of an error or a traceback.
ERROR_USE = 160
OUTCOME = 120
TUBE = 900
POLICY = 350
DECLARATION = 2_200
WATCH = 100
SET_TUBE = 400  # in addition to `WATCH`
CONNECTION = 600
SESSION = 1_100
SCHEDULE = 900
USER = 500
GRANT_OR_TOKEN = 300
AUDIT_RECORD = 300
#: The side tables and the tables of kept data and outcomes while they are empty. Admission does not
#: count them.
EMPTY_TABLES = 4_400

# Additions from feature level 9: the index entries of a job in each state, and corrections of two
# sizes that earlier levels use.
DELAYED = 50
BURIED = 100
CANCELLED = 80
ACTIVITY_MARGIN = 30
TUBE_GROUPS_MARGIN = 50

# Additions from feature level 11: the fields that order a tube or a group, the index entries of a
# ready retry, those indexes, the flag of a job whose successors did not fit, and a job's depth.
TURN = 120
READY_RETRY = 160
TUBE_RETRIES = 600
WITHOUT_ROOM = 120
DEPTH = 80

# Additions from feature level 12: a record in a tube's history, the index entry of its unique key,
# and the expiry of a dead job.
JOB_RECORD = 620
JOB_RECORD_KEY = 190
DEAD_EXPIRY = 110 + TIMER
#: The checkpoints of a job, one of them, and its entry in the record of a finished job.
JOURNAL = 450
CHECKPOINT = 290
RECORDED_CHECKPOINT = 250

# Additions from feature level 13: a lasting key, the `ResultExtras` of a result, and each of the
# steps that they keep.
LASTING_KEY = 620
RESULT_EXTRAS = 380
KEPT_STEP = 170
#: The further waits of a job, each of them, the mark of a cleanup, and the place of a favored job.
RACE = 300
RACE_WAIT = 90
CLEANUP = 120
FAVORED = 250
#: The mark of a child whose failure its parent has handled.
HANDLED = 120
#: A lineage without its content, the row in which a child keeps one, and the extras of a result
#: that has nothing else.
LINEAGE = 50
ANCESTORS = 110
RESULT_LINEAGE = 150


def of_body(size_bytes: int) -> int:
    """Return the bytes of memory for a job body of `size_bytes`.

    That is `size_bytes` itself, unless the body has at least `MIN_STORED_BODY_BYTES`. Such a body
    is kept on disk, so only the fixed size of its location counts.
    """
    return size_bytes if size_bytes < MIN_STORED_BODY_BYTES else LARGE_BODY


def of_lineage(lineage: bytes) -> int:
    return LINEAGE + len(lineage) if lineage else 0


def text_bytes(text: str) -> int:
    """Return an upper bound on the memory for the characters of `text`.

    Python uses up to four bytes for every character of a string that is not ASCII.
    """
    return len(text) if text.isascii() else 4 * len(text)


def header_bytes(headers: Iterable[tuple[str, str]]) -> int:
    """Return an upper bound on the bytes of all header names and values, in memory or in UTF-8."""
    return text_bytes("".join(map("".join, headers))) if headers else 0
