"""The memory that this process may use, and its division between the queue and the buffers."""

import resource
import threading
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from raftd.common.limits import Limits
from raftd.common.system.cgroups import read_cgroup_limits
from raftd.common.system.memory import (
    PROC,
    count_address_space_pages,
    measure_machine_bytes,
    use_one_arena,
)

#: Resident size of a node without jobs, with a margin for its connections.
_PROCESS_BYTES = 96 << 20
#: Address space for connections and threads, in addition to the size at startup.
_ADDRESS_SPACE_MARGIN_BYTES = 32 << 20
#: Total size of the buffers in `_BUFFERS` with the default limits. Some of them exist twice.
#: Unsent replies are not included: they use the room for the last of the `_STATE_COPIES`.
_BUFFER_BYTES = 224 << 20
#: The buffers, and their minimum sizes in bytes. Those that hold batches need room for a whole put.
_BUFFERS = {
    "log_memory_bytes": 2 << 20,
    "gateway_bytes": 2 << 20,
    "uncommitted_bytes": 2 << 20,
    "window_bytes": 2 << 20,
    "resident_body_bytes": 0,
    "unsent_bytes": 16 << 20,  # a job for each subscription of a session
}
#: The memory limit above which the budget for replies grows in proportion. A larger node can have
#: more clients, and exceeding this budget closes connections.
_REPLY_GROWTH_BYTES = 512 << 20
#: Copies of the state that must fit: the state itself, the pages that the snapshot process copies,
#: and a second state while a leader's snapshot is installed.
_STATE_COPIES = 3
#: Lower bound of the default limit, so that a node with very little memory still accepts jobs.
_MIN_LIMIT_BYTES = 4 << 20

_THREAD_STACK_BYTES = 1 << 20


class MemoryLimit(NamedTuple):
    """The value of `max_memory_bytes`, and a description of its origin."""

    size_bytes: int
    source: str


def find_memory_limit(configured_bytes: int | None, proc: Path = PROC) -> MemoryLimit:
    """Return the configured limit, or else derive it from the memory available to the process."""
    if configured_bytes is not None:
        return MemoryLimit(configured_bytes, "set by max_memory_bytes")
    totals = [(measure_machine_bytes(), _PROCESS_BYTES, "the machine's memory")]
    totals += [(size, _PROCESS_BYTES, "the cgroup limit") for size in read_cgroup_limits(proc)]
    address_space_bytes, _ = resource.getrlimit(resource.RLIMIT_AS)
    if address_space_bytes != resource.RLIM_INFINITY:
        used_bytes = _PROCESS_BYTES
        with suppress(OSError):
            used_bytes = count_address_space_pages(proc) * resource.getpagesize()
        used_bytes += _ADDRESS_SPACE_MARGIN_BYTES
        totals.append((address_space_bytes, used_bytes, "the address space limit"))
    total_bytes, used_bytes, name = min(totals, key=lambda total: total[0] - total[1])
    free_bytes = total_bytes - used_bytes
    # `scale_buffers` makes the buffers at most as large as one copy of the state.
    buffer_bytes = min(_BUFFER_BYTES, free_bytes // (_STATE_COPIES + 1))
    size_bytes = max(_MIN_LIMIT_BYTES, (free_bytes - buffer_bytes) // _STATE_COPIES)
    return MemoryLimit(size_bytes, f"derived from {name} of {total_bytes >> 20} MiB")


def scale_buffers(limits: Limits, max_memory_bytes: int) -> Limits:
    """Return `limits` with buffers whose total size is proportionate to `max_memory_bytes`."""
    factor = min(1, max_memory_bytes / _BUFFER_BYTES)
    sizes = {name: getattr(limits, name) for name in _BUFFERS}
    sizes["unsent_bytes"] = int(
        limits.unsent_bytes * max(1, max_memory_bytes / _REPLY_GROWTH_BYTES)
    )
    return replace(
        limits,
        **{
            name: min(size, max(_BUFFERS[name], int(size * factor))) for name, size in sizes.items()
        },
    )


def limit_thread_memory() -> None:
    """Give new threads a shared malloc arena, and small stacks if the address space is limited.

    By default, each thread reserves 8 MiB for its stack and 64 MiB for an arena of its own, whose
    end `release_free_memory` cannot free. Python's threads take turns, so they need only one arena.
    """
    use_one_arena()
    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        threading.stack_size(_THREAD_STACK_BYTES)
