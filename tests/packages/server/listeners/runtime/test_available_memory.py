"""The default memory limit."""

import platform
import resource
import subprocess
import sys

import pytest

from raftd.common.limits import LIMITS
from raftd.server.listeners.runtime.available_memory import find_memory_limit, scale_buffers

MIB = 1 << 20
V1 = "cgroup cgroup rw,memory"
V2 = "cgroup2 cgroup2 rw"


@pytest.fixture
def proc(tmp_path, monkeypatch):
    """The /proc of a process without limits on a machine with 8 GiB."""
    (tmp_path / "self").mkdir()
    monkeypatch.setattr("os.sysconf", lambda name: 8192 * MIB // resource.getpagesize())
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (resource.RLIM_INFINITY,) * 2)
    return tmp_path


def test_setting_overrides_the_default(proc):
    assert find_memory_limit(5 * MIB, proc).size_bytes == 5 * MIB


def test_default_is_a_third_of_the_memory_that_remains(proc):
    assert find_memory_limit(None, proc) == (
        (8192 - 320) * MIB // 3,
        "derived from the machine's memory of 8192 MiB",
    )


@pytest.mark.parametrize(
    ("group", "root", "kind", "files"),
    [
        ("0::/", "/", V2, {"memory.max": 2048 * MIB}),
        ("0::/a/b", "/", V2, {"a/b/memory.max": "max", "a/memory.max": 2048 * MIB}),
        ("0::/a", "/", V2, {"a/memory.max": 4096 * MIB, "a/memory.high": 2048 * MIB}),
        (
            "4:memory:/a/b",
            "/",
            V1,
            {"a/b/memory.limit_in_bytes": 1 << 62, "a/memory.limit_in_bytes": 2048 * MIB},
        ),
        ("5:cpu:/b\n4:memory:/docker/a", "/docker/a", V1, {"memory.limit_in_bytes": 2048 * MIB}),
        pytest.param(
            "4:memory:/ecs/task/a",
            "/ecs/task/a",
            V1,
            {
                "memory.limit_in_bytes": 1 << 62,
                "memory.stat": f"rss 1\nhierarchical_memory_limit {2048 * MIB}\n"
                "hierarchical_memsw_limit 1",
            },
            id="hierarchical",
        ),
        pytest.param(
            r"0::/a\x2db c/d", r"/a\134x2db\040c", V2, {"d/memory.max": 2048 * MIB}, id="escapes"
        ),
    ],
)
def test_smallest_cgroup_limit_applies(proc, group, root, kind, files):
    (proc / "self/cgroup").write_text(f"{group}\n")
    (proc / "self/mountinfo").write_text(
        f"1 0 8:1 / / rw - ext4 /dev/sda rw\n2 1 0:2 {root} {proc}/fs rw shared:4 - {kind}\n"
    )
    for name, value in files.items():
        (proc / "fs" / name).parent.mkdir(parents=True, exist_ok=True)
        (proc / "fs" / name).write_text(f"{value}\n")
    assert find_memory_limit(None, proc) == (576 * MIB, "derived from the cgroup limit of 2048 MiB")


def test_mount_point_can_contain_a_space(proc):
    (proc / "self/cgroup").write_text("0::/\n")
    (proc / "self/mountinfo").write_text(f"2 1 0:2 / {proc}/f\\040s rw - {V2}\n")
    (proc / "f s").mkdir()
    (proc / "f s/memory.max").write_text(f"{2048 * MIB}\n")
    assert find_memory_limit(None, proc).size_bytes == 576 * MIB


def test_address_space_limit_excludes_the_size_of_the_process(proc, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (232 * MIB,) * 2)
    (proc / "self/statm").write_text(f"{100 * MIB // resource.getpagesize()} 1 1")
    assert find_memory_limit(None, proc).size_bytes == 25 * MIB


def test_buffers_shrink_only_for_a_small_limit():
    assert scale_buffers(LIMITS, 500 * MIB) == LIMITS
    assert scale_buffers(LIMITS, 56 * MIB).gateway_bytes == LIMITS.gateway_bytes // 4
    assert scale_buffers(LIMITS, MIB).uncommitted_bytes > LIMITS.batch_bytes
    assert scale_buffers(LIMITS, MIB).resident_body_bytes < MIB // 10


def test_budget_for_replies_follows_the_limit():
    sizes = [scale_buffers(LIMITS, size * MIB).unsent_bytes for size in (1, 112, 500, 8192)]
    assert sizes == [16 * MIB, 32 * MIB, 64 * MIB, 1024 * MIB]


_READ_IN_A_THREAD = """
import pathlib, resource, threading
from raftd.server.listeners.runtime.available_memory import limit_thread_memory
from raftd.common.system.memory import release_free_memory

def measure_bytes():
    release_free_memory()
    return int(pathlib.Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()

limit_thread_memory()
len(bytes(16 << 20))  # after freeing a large buffer, glibc puts smaller ones on the heap
before = measure_bytes()
thread = threading.Thread(target=lambda: [b"x" * (1 << 20) for _ in range(12)])
thread.start()
thread.join()
print(measure_bytes() - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="requires glibc's allocator")
def test_buffers_of_another_thread_are_returned_to_the_system():
    assert int(subprocess.check_output([sys.executable, "-c", _READ_IN_A_THREAD])) < 2 * MIB
