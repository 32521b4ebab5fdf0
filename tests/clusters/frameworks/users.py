"""A cluster with TLS and authentication, and the users of its applications."""

import re
import shlex
from contextlib import contextmanager
from textwrap import dedent

from raftd.server.pki.authority import write
from tests.clusters.secure import SecureCluster
from tests.support import forks


@contextmanager
def start_cluster(directory, count):
    with SecureCluster(directory, count) as cluster:
        write(cluster.files / "ca.key", cluster.authority.key_pem, is_secret=True)
        cluster.leader()
        run(cluster, "init tester")
        yield cluster


def run(cluster, line):
    result = forks.run("raftd", *shlex.split(line), "--url", cluster.url(), cwd=cluster.directory)
    assert result.returncode == 0, result.stderr
    return result.stdout


def add_application(cluster, role, name):
    """Return the URL and the settings of a new user."""
    output = run(cluster, f"user add {name} --role {role} --out {name}")
    url = shlex.split(re.search("export RAFTD_URL=(.*)", output)[1])[0]
    return url, dedent(output.partition("settings:")[2])
