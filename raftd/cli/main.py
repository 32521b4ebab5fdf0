"""The `raftd` command.

To keep startup fast, commands import large modules (Rich, YAML, OpenSSL, Twisted and the state
machine) only when they run.
"""

from __future__ import annotations

from copy import copy

import click

import raftd
from raftd.cli.backups.backup import backup, recover, restore
from raftd.cli.cluster.member import leader, member
from raftd.cli.cluster.serve import serve
from raftd.cli.cluster.status import status
from raftd.cli.offline.log import job, log
from raftd.cli.queue.console import line_console
from raftd.cli.queue.put import put
from raftd.cli.queue.reserve import COMMANDS as JOB_COMMANDS
from raftd.cli.queue.schedule import schedule
from raftd.cli.queue.tube import tube
from raftd.cli.queue.work import work
from raftd.cli.security.audit import audit
from raftd.cli.security.tls import tls
from raftd.cli.security.user import grant, init, revoke, token, user
from raftd.cli.support.errors import handle_errors
from raftd.cli.support.platforms import disable_unavailable_commands
from raftd.cli.testing.bench import bench
from raftd.cli.testing.sim import chaos, demo, sim
from raftd.common import exit_signals


class _Main(click.Group):
    """The top-level group, which reports the errors of all commands."""

    def invoke(self, context: click.Context) -> object:
        with handle_errors():
            return super().invoke(context)


@click.group(
    cls=_Main,
    context_settings={"help_option_names": ["-h", "--help"], "show_default": True},
    commands=[
        serve,
        put,
        *JOB_COMMANDS,
        work,
        line_console,
        tube,
        schedule,
        status,
        member,
        leader,
        log,
        job,
        backup,
        restore,
        recover,
        tls,
        init,
        user,
        token,
        grant,
        revoke,
        audit,
        bench,
        chaos,
        demo,
        sim,
    ],
)
@click.version_option(raftd.__version__, prog_name="raftd")
@click.pass_context
def main(context: click.Context) -> None:
    """Use and manage raftd, a replicated job queue.

    To start a node, run `raftd serve`.
    """
    if context.invoked_subcommand != "serve":  # a node installs its own signal handlers
        exit_signals.exit_on_signals()


def _add_alias(name: str, command: click.Command) -> None:
    """Register a command's former name as an alias that is hidden from `raftd --help`."""
    alias = copy(command)
    alias.name, alias.hidden = name, True
    main.add_command(alias)


disable_unavailable_commands(main)
_add_alias("transfer", leader.commands["transfer"])
_add_alias("scale", bench.commands["capacity"])
