"""`raftd kick`: make buried or delayed jobs ready."""

from contextlib import suppress
from typing import Literal

import click

from raftd.cli.support.argument_types import ID
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.cli.support.job_output import describe_wait
from raftd.cli.support.output import progress_bar
from raftd.client.errors import NotAuthorized, NotFound
from raftd.common.errors import CommandRefused
from raftd.common.reporting import format_command, printable
from raftd.protocol.schema.checkpoint_names import ERROR
lazy from raftd.client import Client, JobInfo

#: Jobs per kick request. Nodes allow up to 4,096.
_JOBS_PER_KICK = 1_000


@click.command(short_help="Make buried or delayed jobs ready.")
@click.argument("tube", required=False)
@click.option("--buried", is_flag=True, help="Kick only buried and dead jobs, to retry them.")
@click.option("--delayed", is_flag=True, help="Kick only delayed jobs, to run them early.")
@click.option("--count", "-n", type=click.IntRange(1), default=1, help="Maximum number of jobs.")
@click.option("--all", "kick_all", is_flag=True, help="Kick all buried jobs, or all delayed jobs.")
@click.option("--job", "ids", type=ID, multiple=True, help="Id of a job to kick. Can be repeated.")
@cluster_options()
def kick(
    tube: str | None,
    buried: bool,
    delayed: bool,
    count: int,
    kick_all: bool,
    ids: tuple[int, ...],
    cluster: ClusterClient,
) -> None:
    """Make buried or delayed jobs in TUBE ready, and print the count.

    Without --buried or --delayed, kick buried jobs, or delayed jobs if none are buried. Standard
    error shows the kind. Jobs that are buried while the command runs stay buried.

    A kick does not end a wait for other jobs, such as children, or a wait or sleep between steps.
    """
    if (tube is None) == (not ids):
        raise click.UsageError("specify either TUBE or --job")
    if buried + delayed + bool(ids) > 1:
        raise click.UsageError("--buried, --delayed and --job cannot be combined")
    for id in ids:
        _kick_job(cluster.client, id)
    if tube is None:
        return
    stats = cluster.client.stats(tube)
    if stats is None and tube.isdecimal():
        command = format_command("kick", "--job", tube)
        raise CommandRefused(f"tube {tube!r} does not exist; to kick a job by id, use: {command}")
    state: Literal["", "buried", "delayed"] = "buried" if buried else "delayed" if delayed else ""
    kind = state or ("buried" if stats is not None and stats.buried else "delayed")
    if kick_all:
        count = getattr(stats, kind, 0)
    kicked = 0
    with progress_bar("kick") as progress:
        while kicked < count and (
            moved := cluster.client.kick(tube, min(count - kicked, _JOBS_PER_KICK), state)
        ):
            kicked += moved
            progress(kicked, count)
            if not state and kind == "buried" and not getattr(cluster.client.stats(tube), kind, 0):
                break  # no buried job is left, so another kick would affect delayed jobs
    click.echo(kicked)
    label: str = kind
    if kind == "buried" and stats is not None and stats.dead_buried:
        label = "dead" if stats.dead_buried == stats.buried else "dead or buried"
    summary = f"kicked {kicked:,} {label} job{'' if kicked == 1 else 's'}"
    if not state and kind == "delayed":
        summary += ", because none was buried: use --buried to kick only buried jobs"
    obstacle = _find_obstacle(cluster.client, tube) if kind == "delayed" and kicked < count else ""
    if kicked:
        click.echo(summary, err=True)
    if obstacle or not kicked:
        click.echo(obstacle or f"no job is {state or 'buried or delayed'}", err=True)


def _kick_job(client: Client, id: int) -> None:
    """Kick a job, and explain if that does not make it run. Raises NotFound."""
    job = None
    with suppress(NotAuthorized):  # a kick does not need the right to read
        job = client.peek(id)
    try:
        client.kick_job(id)
    except NotFound:
        if job is None:
            raise
        raise NotFound(_explain_failure(job)) from None
    if job is None or job.state != "delayed" or not job.awaits:
        return
    if not any(name.startswith(ERROR) for name in (job.awaits, *job.other_awaits)):
        text = f"job {id} awaits {job.awaits}, and will wait again: a kick does not end that wait"
        click.echo(printable(text), err=True)


def _find_obstacle(client: Client, tube: str) -> str:
    """Explain why the next delayed job cannot be kicked, or return ""."""
    with suppress(NotAuthorized):
        job = client.peek_next(tube, "delayed")
        if job is not None and job.waits_for:
            return _explain_failure(job)
    return ""


def _explain_failure(job: JobInfo) -> str:
    if wait := describe_wait(job):
        text = f"job {job.id} cannot be kicked: it waits for {wait}"
        if job.waits_for == "children":
            text += f" (see `{format_command('job', job.id)}`)"
        return text
    if job.death and job.state == "ready":
        command = format_command("replay", job.id)
        return f"job {job.id} cannot be kicked: it is a dead letter; to retry it, run `{command}`"
    if job.state in ("ready", "reserved"):
        return f"job {job.id} cannot be kicked: it is already {job.state}"
    return f"job {job.id} cannot be kicked: it has just changed, or is a stored result"
