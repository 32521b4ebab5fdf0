"""Test the documented settings and grants that keep Celery applications apart."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

from raftd.client import Client, NotAuthorized
from raftd.testing.local_cluster import LocalCluster
from tests import forks
from tests.client.harness import url
from tests.frameworks.harness import kill

pytest.importorskip("celery", reason="requires Celery: pip install 'raftd[celery]'")

pytestmark = pytest.mark.load

PAGE = Path(__file__).resolve().parents[2] / "docs" / "frameworks.md"
PROGRAM = """
import os
from celery import Celery, chord

app = Celery("shop", broker=os.environ["RAFTD_URL"], backend=os.environ["RAFTD_URL"])
{settings}

@app.task(name="echo")
def echo(value):
    return value

if __name__ == "__main__":
    assert chord([echo.s(1), echo.s(2)], echo.s()).delay().get(timeout=40) == [1, 2]
    assert app.control.ping(timeout=20, limit=1)
"""


def test_application_needs_only_the_documented_grants(tmp_path):
    section = PAGE.read_text().split("## Several applications")[1].split("\n## ")[0]
    settings = section.split("```")[1].removeprefix("python")
    (tmp_path / "store.py").write_text(PROGRAM.format(settings=settings))
    patterns = re.findall(r"`(.+?)`", " ".join(re.findall(r"(?m)^\| (`.+?) \|", section)))

    def run(*arguments):
        result = forks.run("raftd", *arguments, cwd=tmp_path)
        assert result.returncode == 0, result.stderr

    with LocalCluster(tmp_path, 1) as cluster:
        cluster.leader()
        admin, user = (f"{url(cluster)}?token={tmp_path / name}" for name in ("admin", "user"))
        run("init", "admin", "--config", cluster.config, "--out", "admin")
        run("user", "add", "shop", "--url", admin)
        for right, pattern in product(("put", "work", "read", "manage"), patterns):
            run("grant", "shop", right, pattern, "--url", admin)
        run("token", "create", "shop", "test", "--out", "user", "--url", admin)
        place = {"cwd": tmp_path, "env": os.environ | {"RAFTD_URL": user}}
        arguments = "-m celery -A store worker --concurrency 1 --task-events"
        worker = subprocess.Popen(
            [sys.executable, *arguments.split()], start_new_session=True, **place
        )
        try:
            subprocess.run([sys.executable, "store.py"], check=True, **place)
        finally:
            kill(worker)
        assert "not authorized" not in cluster.log(1)
        with Client(user) as queue:
            assert queue.stats("results;shop").delayed >= 3
            for tube in ("results;celery", "results;shopping"):
                with pytest.raises(NotAuthorized):
                    queue.put(tube, "")
