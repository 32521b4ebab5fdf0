"""The quotas on the rate of a user's puts, in jobs and in bytes (docs/operating/users.md)."""

from raftd.server.jobs.auth.users import User

#: Burst allowance of a quota, in seconds at the full rate.
QUOTA_BURST_S = 5

_US = 1_000_000
_BURST_US = QUOTA_BURST_S * _US


def _refill_times_us(user: User, jobs_us: int, bytes_us: int, now_ms: int) -> tuple[int, int]:
    """Return the times at which the quotas would be replenished after these charges."""
    now_us = now_ms * 1_000
    jobs_at_us, bytes_at_us = user.jobs_refilled_us, user.bytes_refilled_us
    return (
        (jobs_at_us if jobs_at_us > now_us else now_us) + jobs_us,
        (bytes_at_us if bytes_at_us > now_us else now_us) + bytes_us,
    )


def has_quota(user: User, jobs: int, size_bytes: int, now_ms: int) -> bool:
    """Return whether the quota allows putting `jobs` jobs of `size_bytes` in total."""
    # A put larger than the burst size is accepted if the quota is fully replenished.
    now_us, quota = now_ms * 1_000, user.quota
    jobs_us, bytes_us = user.jobs_refilled_us - now_us, user.bytes_refilled_us - now_us
    # A result creates no job, so a debt of jobs does not delay it.
    has_jobs = not jobs or jobs_us <= 0 or jobs_us + _to_us(jobs, quota.jobs_per_s) <= _BURST_US
    return has_jobs and (
        bytes_us <= 0 or bytes_us + _to_us(size_bytes, quota.bytes_per_s) <= _BURST_US
    )


def owes_jobs(user: User, now_ms: int) -> bool:
    """Return whether the user has put more jobs than the burst allowance covers."""
    return user.jobs_refilled_us - now_ms * 1_000 > _BURST_US


def charge(user: User, jobs: int, size_bytes: int, now_ms: int) -> None:
    """Charge jobs and bytes to the quota."""
    quota = user.quota
    jobs_us, bytes_us = _to_us(jobs, quota.jobs_per_s), _to_us(size_bytes, quota.bytes_per_s)
    user.jobs_refilled_us, user.bytes_refilled_us = _refill_times_us(
        user, jobs_us, bytes_us, now_ms
    )


def try_charge_each(user: User, sizes: list[int], now_ms: int) -> bool:
    """Charge one put for each size, if they all fit in the burst. Return whether they do."""
    if not sizes:
        return True
    # The cost of each put is rounded down.
    jobs_us, rate = len(sizes) * _to_us(1, user.quota.jobs_per_s), user.quota.bytes_per_s
    bytes_us = sum([size * _US // rate for size in sizes]) if rate else 0
    times_us = _refill_times_us(user, jobs_us, bytes_us, now_ms)
    if max(times_us) > now_ms * 1_000 + _BURST_US:
        return False
    user.jobs_refilled_us, user.bytes_refilled_us = times_us
    return True


def _to_us(amount: int, per_second: int) -> int:
    """Return the time in which a quota replenishes `amount`."""
    return amount * _US // per_second if per_second else 0
