"""Test the client and Celery's backend in the worker processes of gunicorn and uWSGI."""

import os
import shutil
import socket
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from uuid import uuid4

import pytest

from tests.clusters.frameworks.harness import kill
from tests.support.paths import ROOT

APPLICATION = "tests.clusters.frameworks.website:application"
REQUESTS = 8
UWSGI = os.path.join(sysconfig.get_path("scripts"), "uwsgi")

pytestmark = pytest.mark.load
pytest.importorskip("celery", reason="requires pip install '.[celery]'")


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


@pytest.fixture
def check(listener, node_url, raftd):
    """A function that starts a web server on `listener`, and sends concurrent requests."""
    tube = uuid4().hex

    def request(_):
        with closing(HTTPConnection(*listener.getsockname(), timeout=60)) as connection:
            connection.request("GET", f"/{tube}")
            return connection.getresponse().read()

    def check(*command):
        server = subprocess.Popen(
            command,
            env=os.environ | {"RAFTD_URL": node_url},
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
        try:
            with ThreadPoolExecutor(REQUESTS) as pool:
                assert list(pool.map(request, range(REQUESTS))) == [b"done"] * REQUESTS
        finally:
            kill(server)
        assert raftd.stats(tube).ready == 2 * REQUESTS

    return check


@pytest.mark.parametrize("loading", [[], ["--preload"]], ids=["lazy", "preloaded"])
@pytest.mark.parametrize("worker", ["sync", "gthread", "gevent"])
def test_gunicorn(check, listener, worker, loading):
    threads = 4 if worker == "gthread" else 1
    check(
        *(sys.executable, "-m", "gunicorn", f"--bind=fd://{listener.fileno()}", "--workers=2"),
        *(f"--worker-class={worker}", f"--threads={threads}", "--no-control-socket", *loading),
        APPLICATION,
    )


@pytest.mark.skipif(not shutil.which(UWSGI), reason="requires pip install pyuwsgi")
@pytest.mark.parametrize("loading", [["--lazy-apps"], []], ids=["lazy", "preloaded"])
def test_uwsgi(check, listener, loading):
    paths = ROOT, *(path for path in sys.path if path.endswith("-packages"))
    check(
        *(UWSGI, f"--http-socket=fd://{listener.fileno()}", "--master", "--processes=2"),
        *("--threads=2", "--need-app", f"--module={APPLICATION}", *loading),
        *(f"--pythonpath={path}" for path in paths),
    )
