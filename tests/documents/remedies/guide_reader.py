"""A terminal that runs the commands and files of the guides, on a cluster with TLS and users."""

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from raftd.cli.docs import find_pages
from raftd.client import Client
from raftd.protocol.connection.tls import TlsFiles
from raftd.testing.local_cluster import LocalCluster
from tests.documents.shell import find_examples, make_user_environment

#: Maximum time in seconds for a command, or for its effect.
WAIT_S = 60
PROGRAMS = Path(sys.executable).parent


def read_page(page):
    return find_pages()[page.removeprefix("reference/")].read_text()


def has_text(page, text):
    """Return whether the page contains the text, apart from line breaks."""
    return text in " ".join(read_page(page).split())


def find_command(page, start):
    """Return the only command that begins with `start`, from a block, a sentence or a table."""
    text = read_page(page)
    commands = {example.command for example in find_examples(text)}
    commands |= {" ".join(found.split()) for found in re.findall(r"`(raftd\s[^`]+)`", text)}
    (command,) = (command for command in commands if command.startswith(start))
    return command


def find_file(page, name):
    return re.search(rf"(?s)```python\n(# {re.escape(name)}\n.*?)```", read_page(page))[1]


def fill_in(text, values):
    for placeholder, value in values.items():
        assert placeholder in text
        text = text.replace(placeholder, str(value))
    return text


class Terminal(ExitStack):
    """A shell in `directory`. On exit, it kills the commands that are still running."""

    def __init__(self, directory, url):
        super().__init__()
        self.directory = directory
        self.environment = make_user_environment()
        path = f"{PROGRAMS}:{os.environ['PATH']}"
        self.environment |= {"RAFTD_URL": url, "PATH": path, "no_proxy": "*"}

    def run(self, command, status=0):
        """Run a command, and return its output and errors. Any status is accepted for None."""
        result = subprocess.run(
            ["bash", "-c", command],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=WAIT_S,
        )
        assert status in (None, result.returncode), f"$ {command}\n{result.stdout}"
        return result.stdout

    def follow(self, page, start, values=None, status=0):
        """Run a command of a page, with `values` for its placeholders."""
        return self.run(fill_in(find_command(page, start), values or {}), status)

    def start(self, command):
        """Start a command in its own process group, with its output in `background.log`."""
        with (self.directory / "background.log").open("ab") as log:
            process = subprocess.Popen(
                ["bash", "-c", f"exec {command}"],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self.callback(kill_group, process)
        return process

    def write(self, name, text):
        (self.directory / name).write_text(text)

    def read(self, name):
        path = self.directory / name
        return path.read_text() if path.exists() else ""

    def save(self, page, name, values=None):
        """Save a file of a page, with the changes in `values`."""
        self.write(name, fill_in(find_file(page, name), values or {}))

    def add_user(self, command):
        """Run a `raftd user add` command, and return the URL that it prints."""
        return re.search(r"RAFTD_URL='(.*)'", self.run(command))[1]


def kill_group(process):
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextmanager
def start_site(directory, count=3, **settings):
    """Start nodes as in the guides to TLS and users. The cluster's `url` is the operator's."""
    cluster = LocalCluster(directory, count, **settings)
    files = TlsFiles(*(f"{directory}/tls/{n}" for n in ("ca.pem", "operator.pem", "operator.key")))
    hosts = ",".join("{}:{}".format(*cluster.address(node, "client")) for node in cluster.nodes)
    cluster.tls = files
    cluster.url = "raftds://{}?ca={}&certificate={}&key={}".format(hosts, *files)
    terminal = Terminal(directory, cluster.url)
    output = terminal.run("raftd tls init --config cluster.yaml")
    cluster.config.write_text(cluster.config.read_text() + output[output.index("tls:\n") :])
    with cluster:
        cluster.leader()
        terminal.run("raftd init operator --config cluster.yaml --out operator.token")
        yield cluster


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with start_site(tmp_path_factory.mktemp("site")) as cluster:
        yield cluster


@pytest.fixture
def queue(site):
    """Return the operator's client. The guides share tube names, so empty the cluster afterward."""
    with Client(site.url, timeout=WAIT_S) as client:
        yield client
        for policy in list(client.policies()):
            client.set_policy(policy.tube, None)
        for stats in list(client.tubes()):
            for job in list(client.find(stats.tube, state="reserved")):
                client.cancel(job.id)
            for state in ("ready", "delayed", "buried"):
                client.clear(stats.tube, state)


@pytest.fixture
def terminal(site, queue, tmp_path):
    with Terminal(tmp_path, site.url) as opened:
        yield opened
