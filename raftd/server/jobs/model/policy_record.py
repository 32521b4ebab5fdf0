"""The data that a tube policy or a unique key needs for a job."""

from typing import Literal

from msgspec import Struct

from raftd.protocol.schema.policy import DeadReason


class PolicyRecord(Struct, gc=False):
    """Per-job state needed only for a tube policy or a unique key.

    `ignored_attempts` is the number of failed attempts that no longer count. `expires_ms` is the
    expiry time, or 0. `has_expired` means that the time to live expired while the job was reserved
    or buried.

    For a dead job, the record holds the reason (`dead_reason`, "" for other jobs), the time, the
    number of failed attempts, and the tube in which the job died (`origin`).

    `unique` is the job's unique key. The tube rejects other jobs with this key until
    `unique_until_ms` (0 for no limit) or, if `until_reserved` is set, until the first reservation.
    A dead job gives up its key and reclaims it when replayed.
    """

    ignored_attempts: int = 0
    expires_ms: int = 0
    has_expired: bool = False
    dead_reason: DeadReason | Literal[""] = ""
    died_ms: int = 0
    attempts: int = 0
    origin: str = ""
    unique: str = ""
    unique_until_ms: int = 0
    until_reserved: bool = False


#: Placeholder for jobs without a record. Must not be modified.
NO_POLICY_RECORD = PolicyRecord()
