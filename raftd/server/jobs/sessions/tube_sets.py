"""Tube sets: the tubes of the subscriptions that have many of them.

Any other wait joins the `waiters` of each of its tubes when it has credit, and leaves them with its
last job. That is slow with dozens of tubes. Subscriptions to the same tubes therefore share a
`TubeSet`, and join only its `waiters`. The set takes one place among the waiters of each tube.

The set stays there while none of its subscriptions waits, and so learns of new jobs: `dispatch`
then moves the tube to `TubeSet.changed`. Before its next delivery, the set ranks the changed tubes
by their next jobs, and rejoins their waiters. Without a dispatch, a tube can only become less
urgent, so a rank is checked when it comes first. A delivery thus examines no idle tube (I88).

The rank of a tube with groups or retries, or that gives way, also depends on the time and on other
tubes. Such a tube remains in `changed` for as long as it has a job to deliver.
"""

from raftd.common.limits import MAX_TUBES_PER_REQUEST
from raftd.protocol.schema.operations import Subscribe
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.session import Rank, TubeSet
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies import tube_expiry
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows import turns

#: A subscription with more tubes than this, which take turns, has a set. The limit is higher for
#: the listed order, in which a client can subscribe again for each job to rotate the list.
_MAX_OWN_TUBES = 16


def needs_set(queue: Queue, subscribe: Subscribe) -> bool:
    max_tubes = _MAX_OWN_TUBES if subscribe.takes_turns else MAX_TUBES_PER_REQUEST
    return len(subscribe.tubes) > max_tubes and queue.rules.shares_tubes


def find_or_create(queue: Queue, names: list[str], takes_turns: bool) -> TubeSet:
    """Return the set for a subscription to the distinct tubes `names`."""
    tubes = list(map(queue.tube, sorted(names) if takes_turns else names))
    for tube_set in tubes[0].sets:
        if isinstance(tube_set, TubeSet) and tube_set.matches(tubes, takes_turns):
            return tube_set
    sets = queue.clients.tube_sets
    number = next(reversed(sets), 0) + 1
    tube_set = sets[number] = TubeSet(number, takes_turns)
    add_tubes(queue, tube_set, tubes)
    return tube_set


def add_tubes(queue: Queue, tube_set: TubeSet, tubes: list[Tube]) -> None:
    """Append tubes to a new set, and count them as watched."""
    for tube in tubes:
        tube_set.positions[tube] = len(tube_set.tubes)
        tube_set.tubes.append(tube)
        tube_set.changed[tube] = None
        tube.sets += (tube_set,)
    queue.clients.set_tubes += len(tubes)
    queue.watch(tubes)


def leave(queue: Queue, tube_set: TubeSet) -> None:
    """Count the end of a subscription. The next entry with spare work removes an unused set."""
    tube_set.subscriptions -= 1
    if not tube_set.subscriptions:
        queue.clients.unsettled_sets[tube_set.number] = tube_set


def remove(queue: Queue, tube_set: TubeSet) -> None:
    """Remove a set without subscriptions."""
    queue.work_units += len(tube_set.tubes) * queue.costs.tube
    del queue.clients.tube_sets[tube_set.number]
    for tube in tube_set.tubes:
        tube.waiters.pop(tube_set, None)
        tube.sets = tuple(other for other in tube.sets if other is not tube_set)
    queue.clients.set_tubes -= len(tube_set.tubes)
    tube_expiry.stop_watching(queue, tube_set.tubes)


def mark_changed(tube_set: TubeSet, tube: Tube) -> None:
    """Leave the waiters of a tube, and examine that tube before the next delivery."""
    tube.waiters.pop(tube_set, None)
    tube_set.changed[tube] = None


def choose_job(queue: Queue, tube_set: TubeSet) -> Job | None:
    """Return the job that the set must deliver next, as `turns.choose_job` does.

    If there is none, the set is among the waiters of all its tubes.
    """
    queue.work_units += len(tube_set.changed) * queue.costs.tube
    for tube in list(tube_set.changed):
        examine(queue, tube_set, tube)
    while (first := tube_set.order.min()) and examine(queue, tube_set, tube_set.tubes[first[-1]]):
        queue.work_units += queue.costs.tube
    tubes = [tube_set.tubes[first[-1]]] if first else []
    if tube_set.changed:
        tubes = sorted([*tubes, *tube_set.changed], key=tube_set.positions.__getitem__)
    return turns.choose_job(queue, tubes, "turns" if tube_set.takes_turns else "listed")


def examine(queue: Queue, tube_set: TubeSet, tube: Tube) -> bool:
    """Rank a tube by its next job. Return whether its rank has changed."""
    job = None if queue.is_limited(tube) else turns.find_next(queue, tube, queue.now_ms)
    has_fixed_order = tube.groups is None and tube.retries is None
    if job is not None and not (has_fixed_order and queue.now_ms >= tube.gives_way_until_ms):
        mark_changed(tube_set, tube)
        return tube_set.set_rank(tube, ())
    tube_set.changed.pop(tube, None)
    tube.waiters[tube_set] = None
    return tube_set.set_rank(tube, () if job is None else _rank(tube_set, job))


def _rank(tube_set: TubeSet, job: Job) -> Rank:
    position = tube_set.positions[job.tube]
    return (job.pri, job.tube.turn, job.id, position) if tube_set.takes_turns else (position,)
