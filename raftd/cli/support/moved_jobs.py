"""The progress and the summary of `raftd import` and `raftd export`, on standard error."""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import click

from raftd.cli.support.output import progress_bar
from raftd.common.terminal.diagnostics import warn
lazy from raftd.cli.moving.tally import MoveTally

#: Minimum time in seconds between the lines that replace a progress bar in a log.
_LOG_INTERVAL_S = 5.0


@contextmanager
def report_moved_jobs(verb: str, is_dry_run: bool, is_partial_kept: bool) -> Iterator[MoveTally]:
    """Show the progress of the block, and then its summary.

    With `is_partial_kept`, the summary is also printed if the block fails after moving jobs.
    """
    is_terminal, logged, logged_s = sys.stderr.isatty(), 0, time.monotonic()

    def jobs_moved(done: int, total: int) -> None:
        nonlocal logged, logged_s
        if is_terminal:
            update_bar(done, total)
        elif done != logged and time.monotonic() - logged_s >= _LOG_INTERVAL_S:
            logged, logged_s = done, time.monotonic()
            click.echo(f"{verb}: {done:,} of {total:,} jobs", err=True)

    tally, is_complete = MoveTally(warn, jobs_moved), False
    try:
        with progress_bar(verb) as update_bar:
            yield tally
        is_complete = True
    finally:
        if is_complete or (is_partial_kept and tally.jobs):
            tally.warn_of_losses()
            action = f"would {verb}" if is_dry_run else f"{verb}ed"
            click.echo(f"{action} {tally.describe()}", err=True)
