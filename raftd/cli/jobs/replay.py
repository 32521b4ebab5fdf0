"""`raftd replay`: retry one dead or buried job."""

import click

from raftd.cli.support.argument_types import ID
from raftd.cli.support.cluster_options import ClusterClient, cluster_options
from raftd.client.errors import NotFound
from raftd.common.errors import CommandRefused


@click.command(short_help="Retry a dead or buried job.")
@click.argument("id", type=ID)
@click.option("--to", metavar="TUBE", help="Destination tube.  [default: the job's source tube]")
@cluster_options()
def replay(id: int, to: str | None, cluster: ClusterClient) -> None:
    """Make the dead or buried job ID ready in its source tube, and reset its attempt count.

    To replay several jobs, use `raftd jobs --replay` or `raftd tube replay`.
    """
    job = cluster.client.peek(id)
    if job is None:
        raise NotFound(f"job {id} has ended or does not exist")
    if job.state == "reserved" or not (job.death or job.state == "buried"):
        raise CommandRefused(f"job {id} is {job.state}: only dead or buried jobs can be replayed")
    if not cluster.client.replay_jobs([job], to or ""):
        raise CommandRefused(
            f"job {id} was not replayed: the destination tube is full, another job has its unique "
            "key, the job has just changed, or its failure has been handled (to run such a job "
            "anyway, name its tube with --to)"
        )
