"""Tube policies as stored in the log, with times in milliseconds of log time."""

from collections.abc import Callable
from typing import Annotated, Literal
from zlib import crc32

import msgspec

from raftd.protocol.schema.levels import Since, ValuesSince

#: Maximum length of a chain of dead letter tubes. A cycle would move jobs forever.
MAX_DEAD_LETTER_CHAIN = 8
#: Unit of the backoff factor and of the rounded rate.
THOUSANDTHS = 1_000
#: Maximum retry jitter, in thousandths of the delay. It spreads out the retries of jobs that failed
#: together.
_JITTER = 100

#: Lower levels round an exact rate, but reject a rate that is too slow for their unit.
_SLOW_RATES = ValuesSince(12, lambda per_s: per_s < 1 / THOUSANDTHS)

OnExpire = Literal["discard", "dead_letter"]
Overflow = Literal["reject", "drop_oldest", "dead_letter_oldest"]


class Policy(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A tube policy. 0 or an empty value disables a rule.

    `backoff_ms` lists the delays after the first failed attempt, the second, and so on; the last
    value applies to all further attempts. With a `backoff_factor` (in thousandths), the list has a
    single value, which is multiplied by the factor after each attempt, up to `backoff_max_ms`.
    The tube is removed if it is unused for `expires_ms`. An attempt fails when it has run for
    `time_limit_ms`.

    `rate` is in thousandths of a job per second. If that unit is too coarse, `exact_rate` is the
    limit in jobs per second, and `rate` is the nearest value above 0, for older clients. With
    `has_default_burst`, `burst` is 1, but reservations that a commit has delayed are made up for.

    At most `group_concurrency` jobs of a group are reserved at a time. With `is_ordered`, they run
    one at a time and in order, and with `holds_on_dead`, a dead or buried job stops its group.

    `max_wait_ms` changes no job: it is the wait after which a job needs attention.

    Results are kept for `retain_ms`. If that is 0, they are kept by default
    (`server/jobs/policies/retained_results.py`), unless `discards_results` is set.

    With `has_history`, a record of each job that leaves the tube is kept for `retain_ms`. A job
    that dies in the tube is removed after `dead_ttl_ms`.
    """

    max_attempts: int = 0
    backoff_ms: tuple[int, ...] = ()
    backoff_factor: int = 0
    backoff_max_ms: int = 0
    dead_letter: str = ""
    ttl_ms: int = 0
    on_expire: OnExpire = "discard"
    max_jobs: int = 0
    max_bytes: int = 0
    overflow: Overflow = "reject"
    rate: int = 0
    burst: int = 1
    concurrency: int = 0
    retain_ms: int = 0
    default_ttr_ms: int = 0
    default_pri: int | None = None
    expires_ms: Annotated[int, Since(7)] = 0
    time_limit_ms: Annotated[int, Since(8)] = 0
    group_concurrency: Annotated[int, Since(8)] = 0
    is_ordered: Annotated[bool, Since(8)] = False
    holds_on_dead: Annotated[bool, Since(8)] = False
    max_wait_ms: Annotated[int, Since(10)] = 0
    has_history: Annotated[bool, Since(12)] = False
    dead_ttl_ms: Annotated[int, Since(12)] = 0
    exact_rate: Annotated[float, Since(12, is_optional=True), _SLOW_RATES] = 0.0
    discards_results: Annotated[bool, Since(13)] = False
    has_default_burst: Annotated[bool, Since(13, is_optional=True)] = False

    @property
    def rate_per_s(self) -> float:
        """The rate limit in jobs per second, or 0."""
        return self.exact_rate or self.rate / THOUSANDTHS


#: Default settings for a tube without a policy.
NO_POLICY = Policy()


class TaskDeclaration(
    msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True
):
    """The policy that a task has declared last. It has no effect on jobs.

    The fields are those of `DeclaredPolicy` in `raftd/protocol/wire/policy_document.py`.
    """

    since = 13

    policy: Policy
    options: tuple[str, ...]
    digest: str
    previous_digest: str


class PolicyChange(
    msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True
):
    """A change to a tube's policy. If `policy` is None, the policy is removed.

    The change fails unless the current version is `version` (0: no policy; None: any). It
    replaces the tube's stored declaration with `declaration`, unless it `is_override`.
    """

    tube: str
    policy: Policy | None
    version: int | None = None
    declaration: Annotated[TaskDeclaration | None, Since(13, is_optional=True)] = None
    is_override: Annotated[bool, Since(13, is_optional=True)] = False


#: Why a job is dead: it ran out of attempts, it expired, its tube was full, or a worker rejected
#: it.
DeadReason = Literal["attempts", "expired", "overflow", "rejected"]


def forms_cycle(tube: str, find_policy: Callable[[str], Policy | None]) -> bool:
    """Return whether dead jobs from `tube` would return to it, or pass through too many tubes."""
    policy = find_policy(tube)
    for _ in range(MAX_DEAD_LETTER_CHAIN):
        if policy is None or not policy.dead_letter:
            return False
        if policy.dead_letter == tube:
            return True
        policy = find_policy(policy.dead_letter)
    return policy is not None and bool(policy.dead_letter)


def backoff_ms(policy: Policy, job: int, attempts: int) -> int:
    """Return the deterministic retry delay for `job` after `attempts` failures."""
    if not policy.backoff_ms:
        return 0
    if policy.backoff_factor:
        delay = policy.backoff_ms[0]
        for _ in range(attempts - 1):
            if delay >= policy.backoff_max_ms:
                break
            delay = delay * policy.backoff_factor // THOUSANDTHS
        delay = min(delay, policy.backoff_max_ms)
    else:
        delay = policy.backoff_ms[min(attempts, len(policy.backoff_ms)) - 1]
    jitter = crc32(b"%d %d" % (job, attempts)) % (2 * _JITTER + 1) - _JITTER
    return delay + delay * jitter // THOUSANDTHS
