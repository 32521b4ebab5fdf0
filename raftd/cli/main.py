"""The entry point: the `raftd` group, which lists all commands."""

import sys

import click

import raftd
from raftd.cli.backups.backup import backup
from raftd.cli.backups.restore import restore
from raftd.cli.cluster.attention import attention
from raftd.cli.cluster.leader import leader
from raftd.cli.cluster.member import member
from raftd.cli.cluster.scrub import scrub
from raftd.cli.cluster.serve import serve
from raftd.cli.cluster.status import status
from raftd.cli.docs import docs
from raftd.cli.example import example
from raftd.cli.jobs.bury import bury
from raftd.cli.jobs.cancel import cancel
from raftd.cli.jobs.dead_letter import dead_letter
from raftd.cli.jobs.delete import delete
from raftd.cli.jobs.errors import errors
from raftd.cli.jobs.job import job, jobs
from raftd.cli.jobs.kick import kick
from raftd.cli.jobs.parent import parent
from raftd.cli.jobs.peek import peek
from raftd.cli.jobs.put import put
from raftd.cli.jobs.read import read
from raftd.cli.jobs.release import release
from raftd.cli.jobs.replay import replay
from raftd.cli.jobs.reserve import reserve
from raftd.cli.jobs.signal import signal
from raftd.cli.jobs.wait import wait
from raftd.cli.offline.log import log
from raftd.cli.offline.recover import recover
from raftd.cli.queue.console import console
from raftd.cli.queue.export import export
from raftd.cli.queue.import_ import import_
from raftd.cli.queue.schedule import schedule
from raftd.cli.queue.stats import stats
from raftd.cli.queue.tube import tube, tubes
from raftd.cli.queue.work import work
from raftd.cli.queue.workers import workers
from raftd.cli.security.audit import audit
from raftd.cli.security.grant import grant
from raftd.cli.security.init import init
from raftd.cli.security.revoke import revoke
from raftd.cli.security.tls import tls
from raftd.cli.security.token import token
from raftd.cli.security.user import user
from raftd.cli.testing.bench import bench
from raftd.cli.testing.chaos import chaos
from raftd.cli.testing.demo import demo
from raftd.cli.testing.sim import sim
from raftd.common import exit_signals
from raftd.common.errors import CommandRefused, describe_linux_requirement
from raftd.common.system import IS_LINUX
from raftd.common.terminal.diagnostics import handle_errors

#: All commands by purpose, in the order of `raftd --help` and of the reference.
SECTIONS: dict[str, list[click.Command]] = {
    "Everyday commands": [serve, put, work, tubes, jobs, job, replay, status, docs],
    "Inspect the queue": [attention, errors, stats, workers, peek, wait],
    "Manage jobs and tubes": [
        cancel,
        delete,
        kick,
        signal,
        read,
        parent,
        tube,
        schedule,
        import_,
        export,
    ],
    "Process jobs by hand": [reserve, release, bury, dead_letter, console],
    "Operate a cluster": [member, leader, backup, restore, scrub, recover, log],
    "Control access": [tls, init, user, token, grant, revoke, audit],
    "Try and test raftd": [example, demo, bench, chaos, sim],
}
#: Commands whose code in `raftd/lab` uses the interfaces of Linux.
_LINUX_COMMANDS = ("bench", "chaos")
#: Commands that need the file locks or signals of Unix.
_UNIX_COMMANDS = ("serve", "demo", "backup", "restore", "recover", "log", "sim")


class _Main(click.Group):
    """The top-level group, which lists the commands in sections and reports their errors."""

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.commands))  # align the descriptions of all sections
        for title, commands in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl(
                    [(f"{item.name:{width}}", item.get_short_help_str(80)) for item in commands]
                )

    def invoke(self, context: click.Context) -> object:
        with handle_errors():
            return super().invoke(context)


@click.group(
    cls=_Main,
    context_settings={"help_option_names": ["-h", "--help"], "show_default": True},
    commands=[command for commands in SECTIONS.values() for command in commands],
)
@click.version_option(raftd.__version__, prog_name="raftd")
@click.pass_context
def main(context: click.Context) -> None:
    """Use and manage raftd, a replicated job queue.

    To start a node, run `raftd serve`. To read the manual, run `raftd docs`. For the options of a
    command, run `raftd COMMAND --help`.
    """
    if context.invoked_subcommand != "serve":  # a node installs its own signal handlers
        exit_signals.exit_on_signals()


def _disable(command: click.Command, path: str, names: tuple[str, ...]) -> None:
    """Make the commands `names` and their subcommands fail with a message. --help still works."""

    def refuse(**arguments: object) -> None:
        if click.get_current_context().invoked_subcommand is None:
            raise CommandRefused(describe_linux_requirement(f"`raftd {path}`"))

    if path.partition(" ")[0] in names:
        command.callback = refuse
    for name, subcommand in getattr(command, "commands", {}).items():
        _disable(subcommand, f"{path} {name}".lstrip(), names)


if not IS_LINUX:
    _disable(main, "", _LINUX_COMMANDS + (_UNIX_COMMANDS if sys.platform == "win32" else ()))
