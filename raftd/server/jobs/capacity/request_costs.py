"""The space that a request would add, computed once for all limits and quotas."""

from collections.abc import Sequence
from operator import attrgetter

from msgspec import Struct

from raftd.common.limits import MIN_STORED_BODY_BYTES
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.operations import Put
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.containers import lasting_keys
from raftd.server.jobs.model.job import Job, ResultRecord
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import history, lineages
from raftd.server.jobs.workflows import parents_and_replacements
from raftd.server.jobs.workflows.groups import find_default_name

Rejection = r.JobTooBig | r.OutOfMemory | r.OverQuota | r.TubeFull

_BODY = attrgetter("body")


class Cost(Struct, gc=False):
    """The jobs and bytes that a request would add to the queue, for the checks of all limits.

    A user's quota counts `jobs`, their `body_bytes`, and the `other_bytes` of headers, names and
    keys. `largest_bytes` is the size of the largest body. `memory_bytes` is the added memory,
    without evictable data such as results. `disk_bytes` is the size of the large bodies, which are
    kept only on disk. Both can be negative if the request also removes a job.

    `growth` has the (jobs, bytes) that each tube gains, and `may_overfill` lets a running task
    exceed a tube's size limits by a margin. If space is short, `admit` sets `depth`, the stage of
    the new jobs in their pipeline (`depths.py`).
    """

    jobs: int = 0
    largest_bytes: int = 0
    body_bytes: int = 0
    other_bytes: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    growth: dict[str, tuple[int, int]] = {}
    may_overfill: bool = False
    depth: int = 0

    @property
    def total_memory_bytes(self) -> int:
        """`memory_bytes`, plus the memory for recording each new job's pipeline depth, if any."""
        return self.memory_bytes + (self.jobs * sizes.DEPTH if self.depth else 0)

    def add_bodies(
        self,
        queue: Queue,
        tube: str,
        lengths: Sequence[int],
        delay_ms: int,
        unique: str = "",
        group: str = "",
    ) -> None:
        """Add the cost of jobs without options in `tube`, one for each body size in `lengths`.

        A nonzero `delay_ms` adds the memory of their timers. A tube that does not exist yet is
        counted too, once, and so are the drafts in a tube with a history, with the key `unique`.
        The jobs join `group`, or the default group of an ordered tube.
        """
        count = len(lengths)
        if count == 1:  # `sum` and `max` are slow
            total = largest = lengths[0]
        else:
            total, largest = sum(lengths), max(lengths, default=0)
        self.jobs += count
        self.body_bytes += total
        self.memory_bytes += count * sizes.JOB + total
        if largest > self.largest_bytes:
            self.largest_bytes = largest
        if largest >= MIN_STORED_BODY_BYTES:
            large = [length for length in lengths if length >= MIN_STORED_BODY_BYTES]
            self.memory_bytes += len(large) * sizes.LARGE_BODY - sum(large)
            self.disk_bytes += sum(large)
        if queue.policies.histories:
            self.memory_bytes += history.measure_drafts(queue, tube, lengths, unique)
        if group or tube in queue.policies.tubes:
            self._add_members(queue, tube, group, count)
        if delay_ms:
            self.memory_bytes += count * (sizes.ACTIVITY + sizes.ACTIVITY_MARGIN)
            self.memory_bytes += count * (sizes.TIMER + sizes.DELAYED)
        if tube in self.growth:
            jobs, size_bytes = self.growth[tube]
            self.growth[tube] = jobs + count, size_bytes + total
            return
        self.growth[tube] = count, total
        if tube not in queue.tubes:
            self.other_bytes += len(tube)
            self.memory_bytes += sizes.TUBE

    def add_put(self, queue: Queue, put: Put, tubes: Sequence[str]) -> None:
        """Add the cost of putting a copy of each job of `put` into each of `tubes`.

        This includes options such as headers and groups, and tubes that do not exist yet. All jobs
        are assumed to have the delay of the first. The queue does not change.
        """
        jobs = put.jobs
        lengths = [len(jobs[0].body)] if len(jobs) == 1 else list(map(len, map(_BODY, jobs)))
        unique = put.unique.key if put.unique is not None else ""
        for tube in tubes:
            delay_ms = jobs[0].delay_ms if jobs else 0
            self.add_bodies(queue, tube, lengths, delay_ms, unique, put.group)
        text = memory = 0  # of each job
        for table in queue.side_tables.options:
            if (row := table.to_row(put)) is not None:
                text += table.count_text_bytes(row)
                memory += table.measure(row)[1]
        if put.ttl_ms:
            memory += sizes.TTL + sizes.POLICY_RECORD
        if put.unique is not None:
            text += sizes.text_bytes(put.unique.key)
            memory += sizes.UNIQUE_KEY + sizes.text_bytes(put.unique.key) + sizes.POLICY_RECORD
            if put.unique.is_lasting:
                memory += lasting_keys.measure(put.tube, put.unique.key)
        if put.group:
            text += sizes.text_bytes(put.group)
        if put.parent:
            memory += sizes.PENDING_CHILD + sizes.CHILD
            if ancestors := lineages.find_ancestors(queue, put):
                memory += queue.tracking.ancestors.measure(ancestors)[1]
        if put.open_ms:
            memory += sizes.PARENT + sizes.DELAYED
        if put.is_buried:
            memory += sizes.BURIED
        if memory or text:
            self.other_bytes += len(lengths) * len(tubes) * text
            self.memory_bytes += len(lengths) * len(tubes) * memory
        if len(put.traits) > 1:  # the jobs share no row
            for traits in filter(None, put.traits):
                self.other_bytes += len(tubes) * len(traits)
                self.memory_bytes += len(tubes) * queue.tracking.traits.measure(traits)[1]
        if put.key:
            self.other_bytes += sizes.text_bytes(put.key)
        if put.may_overfill:
            self.may_overfill = True

    def _add_members(self, queue: Queue, name: str, group: str, count: int) -> None:
        tube = queue.tubes.get(name)
        if not (group := group or (find_default_name(queue, tube) if tube is not None else "")):
            return
        self.memory_bytes += count * sizes.MEMBER
        groups = tube.groups if tube is not None else None
        if groups is None or group not in groups.by_name:
            self.memory_bytes += sizes.GROUP + sizes.text_bytes(group)
            self.memory_bytes += sizes.TUBE_GROUPS + sizes.TUBE_GROUPS_MARGIN

    def store_as_record(self, tube: str, old: ResultRecord | None) -> None:
        """Adjust the cost of a put that stores a framework's result in `tube` instead of a job.

        This stores nothing. It sets the memory and disk cost to 0, because results can be evicted,
        and keeps the amounts for the user's quota. If the result replaces `old`, the tube's size
        limits count no new job, and only the bytes by which the body grows.
        """
        self.memory_bytes = self.disk_bytes = 0
        if old is not None:
            growth_bytes = self.body_bytes - len(old.body)
            self.growth = {tube: (0, growth_bytes)} if growth_bytes > 0 else {}

    def remove_job(self, queue: Queue, job: Job) -> None:
        """Subtract the space that the request is certain to free by also removing `job`.

        This does not remove the job. It lowers the cost in memory and on disk, possibly below 0,
        and the growth of the job's tube. The amounts for the user's quota do not change.
        """
        size_bytes, workflows = len(job.body), queue.workflows
        self.memory_bytes -= sizes.JOB + sizes.of_body(size_bytes)
        self.disk_bytes -= size_bytes if size_bytes >= MIN_STORED_BODY_BYTES else 0
        for table in (*queue.side_tables.options, queue.tracking.ancestors):
            if (row := table.get(job.id)) is not None:
                self.memory_bytes -= table.measure(row)[1]
        if (journal := workflows.journals.get(job.id)) is not None:
            self.memory_bytes -= workflows.journals.measure(journal)[1]
        if queue.policies.history.draft_bytes:
            self.memory_bytes -= queue.policies.history.measure_draft(job.id)
        if job.id in workflows.depths:
            self.memory_bytes -= sizes.DEPTH
        if job.id in workflows.members:
            self.memory_bytes -= sizes.MEMBER
        if parents_and_replacements.find_result_reader(queue, job):
            self.memory_bytes -= sizes.PENDING_CHILD
        if (gain := self.growth.get(job.tube.name)) is not None:
            self.growth[job.tube.name] = gain[0] - 1, gain[1] - size_bytes
        self.growth = {tube: gain for tube, gain in self.growth.items() if max(gain) > 0}


def of_put(queue: Queue, put: Put, tubes: Sequence[str]) -> Cost:
    cost = Cost()
    cost.add_put(queue, put, tubes)
    return cost
