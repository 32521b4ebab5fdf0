"""Test the imports of the clients, and the examples in their docstrings."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from math import inf

import pytest

from raftd.client import Client
from raftd.protocol.connection import url as address
from raftd.testing.local_cluster import LocalCluster
from tests.packages.client.harness import url
from tests.support.paths import ROOT

pytestmark = [pytest.mark.extended, pytest.mark.slow]

_SHOW = (
    "import sys; print(' '.join(sorted({{name.partition('.')[0] for name in sys.modules}} "
    "| {{n for n in sys.modules if n.startswith('raftd')}})))"
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("examples"), 1) as cluster:
        cluster.leader()
        yield cluster


@pytest.mark.parametrize(
    ("name", "foreign"),
    [("Client", set()), ("AsyncClient", set()), ("TwistedClient", {"twisted", "zope"})],
)
def test_client_imports_no_server_code_and_no_reactor(name, foreign):
    code = f"from raftd.client import {name}; " + _SHOW.format()
    modules = set(
        subprocess.run(
            [sys.executable, "-c", code], check=True, capture_output=True, text=True
        ).stdout.split()
    )
    assert "msgspec" in modules
    assert (
        modules
        & {
            "twisted",
            "zope",
            "yaml",
            "click",
            "rich",
            "prometheus_client",
            "greenstalk",
            "cryptography",
            "OpenSSL",
            "opentelemetry",
            "sortedcontainers",
        }
        == foreign
    )
    assert not {
        module
        for module in modules
        if module.startswith(
            (
                "raftd.server.listeners",
                "raftd.server.node",
                "raftd.server.storage",
                "raftd.server.config",
            )
        )
    }
    if name == "Client":
        assert "asyncio" not in modules
    if name == "TwistedClient":
        assert "twisted.internet.reactor" not in modules


def test_import_time():
    """Compare the fastest of up to seven imports with that of asyncio: a slow machine is slow for
    both."""
    code = (
        "import sys, time; began = time.perf_counter(); import {}; "
        "print(time.perf_counter() - began)"
    )

    def import_s(module: str) -> float:
        return float(
            subprocess.run(
                [sys.executable, "-c", code.format(module)],
                check=True,
                capture_output=True,
                text=True,
            ).stdout
        )

    client_s = asyncio_s = inf
    for _ in range(7):
        client_s = min(client_s, import_s("raftd.client.blocking"))
        asyncio_s = min(asyncio_s, import_s("asyncio"))
        if client_s < 5 * asyncio_s:
            return
    pytest.fail(f"an import takes {client_s:.3f} s, that of asyncio {asyncio_s:.3f} s")


def test_import_installs_no_reactor():
    code = "import raftd.client.deferred, sys; print('twisted.internet.reactor' in sys.modules)"
    assert (
        subprocess.run(
            [sys.executable, "-c", code], check=True, capture_output=True, text=True
        ).stdout.strip()
        == "False"
    )


@pytest.mark.parametrize(
    "module",
    [
        "protocol.connection.url_parameters",
        "protocol.connection.credentials",
        "client.retry",
        "protocol.connection.tls",
        "protocol.connection.url",
        "client.blocking",
        "client.asynchronous",
        "client.deferred",
        "work",
    ],
)
def test_docstring_examples(module, cluster):
    """Each module has its own process, because one of them runs a reactor."""
    with Client(url(cluster)) as queue:
        while (job := queue.reserve("mail", timeout=0)) is not None:
            job.delete()
        if module == "client.blocking":
            queue.put("mail", "another", priority=1 << 20)
    code = f"import doctest, raftd.{module} as module; print(doctest.testmod(module))"
    environment = {**os.environ, "RAFTD_URL": url(cluster)}
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
        env=environment,
    )
    assert re.fullmatch(r"TestResults\(failed=0, attempted=[1-9]\d*\)\n", done.stdout), done.stdout


def test_asyncio_example_of_the_manual(cluster, monkeypatch, capsys):
    manual = (ROOT / "docs/applications/client.md").read_text()
    monkeypatch.setenv("RAFTD_URL", url(cluster))
    exec(re.search(r"```python\n# welcome.py\n(.*?)```", manual, re.S)[1], {})
    assert capsys.readouterr().out == "welcome, Ada\n"


def test_invalid_urls_are_rejected(monkeypatch):
    monkeypatch.setenv("RAFTD_URL", "raftd://a,b:7")
    assert address.parse_addresses(None) == [("a", 7), ("b", 7)]
    monkeypatch.delenv("RAFTD_URL")
    assert address.parse_addresses(None) == [("127.0.0.1", 11301)]
    for wrong in ("raftd://", "raftd://a:x", "raftd://a:99999", "http://a", "raftd://a,,b"):
        with pytest.raises(ValueError, match="invalid URL"):
            address.parse_addresses(wrong)
