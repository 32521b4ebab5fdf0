"""Commands stop reading a file or standard input at a stated limit."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftd.common.limits import MAX_JOB_BYTES_CEILING
from raftd.testing.local_cluster import LocalCluster
from tests.packages.cli.harness import run
from tests.packages.client.harness import url
from tests.support import forks

pytestmark = [pytest.mark.extended, pytest.mark.slow]

LIMIT = f"{MAX_JOB_BYTES_CEILING:,} bytes"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("large"), 1) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture(autouse=True)
def environment(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTD_URL", url(cluster))
    monkeypatch.chdir(tmp_path)


def write_sparse(name: str, size_bytes: int, start: bytes = b"") -> None:
    Path(name).write_bytes(start)
    os.truncate(name, size_bytes)


def reject_input(start: bytes, *arguments: str) -> tuple[str, str]:
    """Run a command whose input is `start` and then too many bytes. Return its output and error."""
    write_sparse("input", 3 * MAX_JOB_BYTES_CEILING, start)
    with open("input", "rb", 0) as input, open("out", "wb") as out, open("err", "wb") as err:
        assert forks.ForkedProcess(["raftd", *arguments], (input, out, err)).wait(60) == 1
        assert input.tell() < 2 * MAX_JOB_BYTES_CEILING
    return Path("out").read_text(), Path("err").read_text()


@pytest.mark.parametrize(
    "command", ["put t", "put t --file -", "put t --lines -", "schedule add s t --every 9 --file -"]
)
def test_standard_input_is_read_only_up_to_the_limit(command):
    output, error = reject_input(b"", *command.split())
    assert output == ""
    assert error.startswith("raftd: standard input")
    assert LIMIT in error


@pytest.mark.parametrize("start", [b"", b"put 0 0 60\n", b"put 0 0 60 1\nx"])
def test_console_stops_at_a_long_line_after_the_earlier_replies(cluster, start):
    address = "{}:{}".format(*cluster.line_address(1))
    output, error = reject_input(b"use t\n" + start, "console", address)
    assert output == "USING t\n"
    assert f"a line is too long: the maximum is {LIMIT}" in error


@pytest.mark.parametrize(
    "command",
    [
        "put t --file large",
        "schedule add s t --every 9 --file large",
        "tube apply large",
        "status --config large",
        "sim --plan large",
        "tls revoke large --config cluster.yaml",
    ],
)
def test_large_file_is_rejected_with_its_name_and_the_limit(command):
    write_sparse("large", 3 * MAX_JOB_BYTES_CEILING, b"# short line\n")
    if command.startswith("tls"):
        Path("cluster.yaml").write_text("cluster: c\ndata: d\nnodes: {1: {host: a, peer: 9}}")
        assert run("tls", "init", "--config", "cluster.yaml").returncode == 0
    result = run(*command.split())
    assert result.returncode == 1
    assert f"large is too large: the maximum is {LIMIT}" in result.stderr


def test_put_stops_reading_files_once_their_total_is_too_large():
    write_sparse("part", 600_000)
    output, error = reject_input(b"", "put", "t", "-f", "part", "-f", "part", "-f", "-")
    assert output == ""
    assert "the total size of several jobs must be at most 1,048,576 bytes" in error
