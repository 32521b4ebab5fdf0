"""Importing a file in two passes: the first checks every line, and the second stores the jobs.

A digest of the lines names the checkpoint, whose note is the number of jobs that were stored.
A job with steps ends its batch, so that its id is known even to an import that continues later.
"""

from collections import deque
from collections.abc import Iterator
from hashlib import blake2b
from itertools import islice
from typing import BinaryIO

import msgspec

from raftd.cli.moving.checkpoint import (
    BATCH_BYTES,
    CHECKPOINT_TUBE,
    Checkpoint,
    pause_tube,
    restore_steps,
    to_checkpoints,
    to_put,
)
from raftd.cli.moving.file_format import MAX_LINE_BYTES, JobLine, TubeLine, decode_line
from raftd.cli.moving.tally import MoveTally, describe_count
from raftd.client.blocking import Client
from raftd.client.errors import Refused
from raftd.common.errors import CommandRefused, RaftdError
from raftd.common.exit_signals import delay_signals
from raftd.common.reporting import format_command
from raftd.common.textfile import TextFileError, read_lines
from raftd.protocol.wire.policy_document import PolicyDocument
from raftd.protocol.wire.validation import MAX_POLICIES_PER_OPERATION

_DIGEST_BYTES = 12  # see CHECKPOINT_TUBE


class FileImport:
    """The import of a seekable file, which is called `name` in messages."""

    def __init__(
        self, client: Client, file: BinaryIO, name: str, tally: MoveTally, timeout_s: float
    ) -> None:
        self._client = client
        self._file = file
        self._name = name
        self._tally = tally
        self._timeout_s = timeout_s
        self._tubes: dict[str, TubeLine] = {}
        self._total = 0
        #: The tubes that receive jobs with checkpoints.
        self._tubes_with_steps: set[str] = set()

    def run(self, max_job_bytes: int, is_dry_run: bool) -> None:
        """Import the jobs that no earlier run has stored. Raises RaftdError and OSError."""
        checkpoint = Checkpoint(self._client, self._check(max_job_bytes), self._timeout_s)
        if not self._total and not self._tubes:
            self._tally.warn(f"{self._name} is empty")
        elif self._total and (finished := checkpoint.peek(is_finished=True)):
            self._tally.warn(
                f"{self._name} was already imported; to import it again, first run "
                f"`{format_command('delete', finished.id)}`"
            )
        elif is_dry_run:
            earlier = checkpoint.peek(is_finished=False) if self._total else None
            for job in islice(self._read_jobs(), int(earlier.body or 0) if earlier else 0, None):
                self._tally.add(job)
        elif self._total:
            for tube in self._tubes_with_steps:
                self._client.policy(tube)  # require the right `read`, which `restore_steps` needs
            checkpoint.take()
            self._prepare_tubes()
            self._store_jobs(checkpoint)
            self._set_policies(has_limits=True)
            checkpoint.finish()
        else:
            self._prepare_tubes()
            self._set_policies(has_limits=True)

    # -- reading ------------------------------------------------------------------------------

    def _read(self) -> Iterator[tuple[int, TubeLine | JobLine]]:
        self._file.seek(0)
        for number, text in enumerate(read_lines(self._file, self._name, MAX_LINE_BYTES), 1):
            try:
                if text.strip():
                    yield number, decode_line(text)
            except ValueError as error:
                raise TextFileError(f"{self._name}: line {number}: {error}") from None

    def _read_jobs(self) -> Iterator[JobLine]:
        return (line for _, line in self._read() if isinstance(line, JobLine))

    def _check(self, max_job_bytes: int) -> str:
        """Check all lines, and return their digest. Raises CommandRefused."""
        digest = blake2b(digest_size=_DIGEST_BYTES)
        try:
            for number, line in self._read():
                if problem := self._find_problem(line, max_job_bytes):
                    raise TextFileError(f"{self._name}: line {number}: {problem}")
                if isinstance(line, TubeLine):
                    self._tubes[line.tube] = line
                else:
                    digest.update(msgspec.json.encode(line))
                    self._total += 1
                    if line.checkpoints:
                        self._tubes_with_steps.add(line.tube)
                    self._tally.on_progress(0, self._total)
        except TextFileError as error:
            raise CommandRefused(f"{error}. Nothing was changed") from None
        return digest.hexdigest()

    def _find_problem(self, line: TubeLine | JobLine, max_job_bytes: int) -> str:
        if CHECKPOINT_TUBE.fullmatch(line.tube):
            return f"tube: the name {line.tube!r} is reserved for the checkpoints of imports"
        if isinstance(line, TubeLine):
            is_conflict = self._tubes.get(line.tube, line) != line
            return f"an earlier line has other settings for {line.tube!r}" if is_conflict else ""
        if (size_bytes := len(line.data)) > max_job_bytes:
            return f"the body has {size_bytes:,} bytes, but max_job_size is {max_job_bytes:,}"
        if (size_bytes := max(map(len, line.checkpoints.values()), default=0)) > max_job_bytes:
            return f"a checkpoint has {size_bytes:,} bytes, but max_job_size is {max_job_bytes:,}"
        try:
            to_put(line)
            to_checkpoints(line, 1)
        except Refused as error:
            return str(error)
        return ""

    # -- storing ------------------------------------------------------------------------------

    def _prepare_tubes(self) -> None:
        self._set_policies(has_limits=False)
        for line in self._tubes.values():
            if line.pause_s:
                pause_tube(self._client, line.tube, line.pause_s)
            elif line.declared:
                self._client.declare(line.tube)

    def _set_policies(self, has_limits: bool) -> None:
        """Set the policies. A tube can hold more than its limits admit, so they come last."""
        policies = (
            (line.tube, line.policy if has_limits else _remove_limits(line.policy))
            for line in self._tubes.values()
            if line.policy is not None
        )
        while batch := dict(islice(policies, MAX_POLICIES_PER_OPERATION)):
            self._client.set_policies(batch)

    def _store_jobs(self, checkpoint: Checkpoint) -> None:
        jobs, position = self._read_jobs(), 0  # `position` counts the jobs before `batch`
        batch: list[JobLine] = []
        if earlier := int(checkpoint.take() or 0):
            self._tally.warn(f"continuing after {describe_count(earlier)} of an earlier import")
            self._restore_steps(checkpoint, next(islice(jobs, earlier - 1, None)))
            position = earlier
        while (stored := int(checkpoint.take() or 0)) < self._total:
            self._tally.on_progress(stored, self._total)
            deque(islice(jobs, max(0, stored - position - len(batch))), maxlen=0)
            batch, position = batch[stored - position :], stored
            count = _fill_batch(batch, jobs, checkpoint.max_jobs)
            if not count:
                raise RaftdError(f"{self._name} was truncated during the import")
            with delay_signals():  # so that the tally is exact
                if checkpoint.store(batch[:count], b"%d" % (stored + count)):
                    for job in batch[:count]:
                        self._tally.add(job)
                    self._restore_steps(checkpoint, batch[count - 1])

    def _restore_steps(self, checkpoint: Checkpoint, job: JobLine) -> None:
        if job.checkpoints:
            checkpoint.take()
            restore_steps(self._client, job, checkpoint.last_job_id)


def _fill_batch(batch: list[JobLine], jobs: Iterator[JobLine], max_jobs: int) -> int:
    """Append jobs to `batch` as needed, and return how many of its jobs fit in one operation."""
    size_bytes = 0
    for count in range(max_jobs):
        if count == len(batch):
            if (job := next(jobs, None)) is None:
                return count
            batch.append(job)
        size_bytes += len(msgspec.msgpack.encode(batch[count]))
        if count and size_bytes > BATCH_BYTES:
            return count
        if batch[count].checkpoints:
            return count + 1
    return max_jobs


def _remove_limits(policy: PolicyDocument) -> PolicyDocument:
    return msgspec.structs.replace(
        policy, max_jobs=None, max_bytes=None, overflow="reject", expires_s=None
    )
