"""Imitate macOS or Windows by removing the names that they lack, then use the clients and commands.

    python -m tests.packages.client.other_systems darwin|win32 offline|online

The offline checks need no node. The online checks use the node of `node-1.yaml` and $RAFTD_URL.
"""

import asyncio
import os
import select
import selectors
import shlex
import signal
import socket
import sys
from contextlib import closing
from importlib import import_module
from pathlib import Path

import click
from click.testing import CliRunner

from tests.packages.common.system.macos.sitecustomize import ONLY_LINUX, imitate_macos, remove_names

#: Libraries that choose their implementation on import. They keep the one for Linux.
LIBRARIES = """click._termui_impl concurrent.futures.process getpass rich.console rich.live
    rich.progress ssl tempfile twisted.application.service twisted.internet.epollreactor
    twisted.internet.ssl twisted.logger twisted.protocols.tls uuid zoneinfo"""
#: O_NONBLOCK and AF_UNIX remain, because the Linux versions of the libraries use them.
ONLY_UNIX = {
    os: """fork register_at_fork uname getuid geteuid getgid getegid killpg setsid getpgid chown
        fchown fchmod statvfs pread pwrite sync nice sysconf getloadavg set_blocking WNOHANG
        O_CLOEXEC O_DIRECTORY O_NOFOLLOW""",
    select: "poll POLLIN POLLOUT POLLHUP POLLERR",
    selectors: "PollSelector",
    signal: """SIGHUP SIGPIPE SIGALRM SIGCHLD SIGKILL SIGQUIT SIGSTOP SIGCONT SIGUSR1 SIGUSR2
        setitimer alarm pthread_sigmask pthread_kill""",
    socket: "MSG_DONTWAIT MSG_NOSIGNAL SO_REUSEPORT",
}
UNIX_MODULES = ("fcntl", "resource", "pwd", "grp", "termios", "readline", "syslog")

#: Commands that fail with a message on both systems, and those that do so only on Windows.
NEED_LINUX = """bench; bench entries; bench capacity; bench evaluation; bench layers
    bench failover; bench fleet; bench workflows; bench connect
    chaos"""
NEED_UNIX = """serve --check -c node-1.yaml; backup backups --keep 1; log list -d data
    log verify -d data; log dump -d data; job 1 -d data; sim --seed 1"""
#: Further commands that fail on Windows. They cannot run beside the node of the online checks.
NEED_UNIX_OFFLINE = "serve; restore backup; recover; demo"
#: All other commands, in an order in which they succeed. The clients have put jobs 1 to 3.
PORTABLE = """put t a b; reserve t; release 4 --token 4; reserve t; bury 4 --token 5; kick t
    reserve t; dead-letter 4 --token 6; tube replay t --kick; peek 4; delete 4; tubes; stats
    console -c node-1.yaml; tube set t max_jobs=9; tube show; tube unset t; tube apply tubes.yaml
    put t c; jobs t; errors t; job 6; signal 6 go true; read 6 go; cancel 6
    reserve t; bury 5 --token 7; replay 5; reserve t
    delete 5 --token 8; wait 5; tube declare d; tube pause d; tube resume d
    attention; workers; tube undeclare d; docs guarantees
    tube clear t ready; schedule add s w a --cron '0 0 1 1 *' --zone Europe/Paris
    schedule list; schedule show s; schedule pause s; schedule resume s; schedule run s
    schedule remove s; work tests.packages.client.other_systems:stop --tube w; member replace 8 9
    parent open t; parent results 8; parent close 8; tube groups t; scrub
    export t --out jobs.jsonl; import jobs.jsonl
    status; member list; member add 1 --host 127.0.0.1 --peer 1; member promote 9; member remove 9
    leader transfer 9; tls init -c new/raftd.yaml; tls renew -c new/raftd.yaml
    tls client u -c new/raftd.yaml; tls revoke new/tls/node-1.pem -c new/raftd.yaml
    tls renew -c new/raftd.yaml; tls check -c new/raftd.yaml; init tester --out token; user add u
    user list; user whoami; user passwd u --password-file token; user quota u --jobs 1
    token create u t; token revoke u t; grant u put t; revoke u put t; user remove u; audit
    user apply users.yaml; member wait-safe; example single.yaml"""
#: Commands that a cluster with one node rejects.
REJECTED = (
    *("member add", "member promote", "member remove", "member replace", "member wait-safe"),
    "leader",
)


def split(commands):
    return [command.strip() for line in commands.splitlines() for command in line.split(";")]


def imitate(platform):
    for library in LIBRARIES.split():
        import_module(library)
    if platform == "darwin":
        imitate_macos()
        return
    asyncio.new_event_loop().close()  # the first loop chooses the kind of all later ones
    sys.platform = platform
    remove_names(ONLY_LINUX)
    remove_names(ONLY_UNIX)
    selectors.DefaultSelector = selectors.SelectSelector
    sys.modules.update(dict.fromkeys(UNIX_MODULES))


def run(command):
    from raftd.cli.main import main

    return CliRunner().invoke(main, shlex.split(command), "stats\n", catch_exceptions=False)


def list_commands(group, path=""):
    for name, command in group.commands.items():
        is_group = isinstance(command, click.Group)
        yield from list_commands(command, f"{path}{name} ") if is_group else [f"{path}{name}"]


def check_offline():
    from raftd.cli.main import main
    from raftd.client import AsyncClient, Client, TwistedClient

    for kind in (AsyncClient, TwistedClient):
        assert kind("raftd://127.0.0.1:1").session == 0
    Client("raftd://127.0.0.1:1").close()
    tested = split(f"{NEED_LINUX};{NEED_UNIX};{NEED_UNIX_OFFLINE};{PORTABLE}")
    for name in list_commands(main):
        assert any(f"{command} ".startswith(f"{name} ") for command in tested), name
        assert run(f"{name} --help").exit_code == 0, name
    need_unix = split(f"{NEED_UNIX};{NEED_UNIX_OFFLINE};work --exec true --tube w --processes 2")
    for command in split(NEED_LINUX) + (need_unix if sys.platform == "win32" else []):
        result = run(command)
        lines = result.stderr.splitlines()
        assert result.exit_code == 1, (command, result.output)
        assert ["needs Linux" in line for line in lines] == [True], (command, lines)


def stop(job):
    """Stop the worker that runs this function."""
    signal.raise_signal(signal.SIGTERM)


def check_online():
    from tests.packages.client.variants import VARIANTS

    for make in VARIANTS.values():
        with closing(make(None)) as queue:
            queue.put("t", "a")
            queue.reserve("t").delete()
    Path("tubes.yaml").write_text("t: {max_jobs: 5}")
    Path("users.yaml").write_text("v: {role: worker}")
    Path("new").mkdir()
    Path("new/raftd.yaml").write_text(Path("node-1.yaml").read_text())
    for command in split(PORTABLE) + (split(NEED_UNIX) if sys.platform != "win32" else []):
        result = run(command)
        assert result.exit_code == command.startswith(REJECTED), (command, result.output)
        assert "needs Linux" not in result.output, command


if __name__ == "__main__":
    imitate(sys.argv[1])
    {"offline": check_offline, "online": check_online}[sys.argv[2]]()
