"""The number of pytest's workers follows the limit of a container."""

import os

import pytest

from tests.support.processors import count_processors

V1 = ("3:cpu,cpuacct:/pod/app", "cgroup cgroup rw,cpu,cpuacct")
V2 = ("0::/pod/app", "cgroup2 cgroup2 rw")


@pytest.mark.parametrize(
    ("version", "files", "expected"),
    [
        (V2, {"pod/app/cpu.max": "150000 100000"}, 2),
        (V2, {"pod/app/cpu.max": "max 100000", "pod/cpu.max": "50000 100000"}, 1),
        (V2, {"pod/app/cpu.max": "max 100000"}, 64),
        (V1, {"pod/app/cpu.cfs_quota_us": "300000", "pod/app/cpu.cfs_period_us": "100000"}, 3),
        (V1, {"pod/app/cpu.cfs_quota_us": "-1", "pod/app/cpu.cfs_period_us": "100000"}, 64),
    ],
)
def test_quota_limits_the_processors(tmp_path, monkeypatch, version, files, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(64))
    group, kind = version
    files = files | {"self/cgroup": group, "self/mountinfo": f"2 1 0:2 / {tmp_path} rw - {kind}"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert count_processors(tmp_path) == expected
