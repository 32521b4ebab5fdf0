"""An erasure removes all that belongs to the selected jobs, and nothing else."""

import pytest
from msgspec.structs import replace

from raftd.common.limits import MAX_ERASURE_SCAN, MAX_REPLAY_JOBS
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy
from raftd.protocol.schema.users import Grant, Right
from raftd.server.jobs.auth.grants import Tubes
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.tracking import lineages
from raftd.server.node.gateway.job_waits import find_outcome
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.jobs.tracking.harness import CHANGED
from tests.packages.server.jobs.workflows.harness import HOUR_MS, Journals

ADA, BOB = (("Tenant", "ada-17"),), (("Tenant", "bob-18"),)
BY_HEADER = o.Erase("ma*", (("tenant", "ada-17"),))
KEPT = Policy(retain_ms=HOUR_MS, has_history=True)


class Erasures(Journals):
    def erase(self, step=BY_HEADER):
        """Run all steps. Return the numbers of erased and of running jobs."""
        replies = [self.request(step)]
        while not replies[-1].is_done:
            self.restarted()
            replies.append(self.request(replace(step, after=replies[-1].after)))
        self.steps = len(replies)
        return sum(each.done for each in replies), sum(each.running for each in replies)

    def count(self, name):
        return b"".join(dump(self.machine)).count(name.encode())

    def complete(self, id, result):
        assert self.request(o.Delete([(id, 0)], result.encode())) == CHANGED


def done(queue, name, headers, **options):
    id = queue.add("reserved", headers=headers, **options)
    queue.complete(id, name)
    return id


def dead_letter(queue, name, headers):
    id = queue.add("reserved", headers=headers)
    queue.request(o.DeadLetter([(id, 0)], name, name))
    return id


def sleeper(queue, name, headers):
    id = queue.add("reserved", headers=headers, group=name)
    queue.store(id, body=name.encode())
    queue.request(o.Signal(id, "inbox", b"1", repeats=True, key=name))
    queue.suspend(id)
    return id


def cancelled_with_keys(queue, name, headers):
    unique = o.Unique(name, is_lasting=True)
    id = queue.add(headers=headers, unique=unique, key=name, is_key_chosen=True)
    queue.cancel(id)
    return id


def family(queue, name, headers):
    """Only the first job has headers, and it ends before its descendants."""
    id = queue.add("reserved", headers=headers)
    child = queue.spawn(id).child
    queue.complete(id, "")
    assert queue.ids("packs") == [child]
    grandchildren = [queue.spawn(child, each).child for each in "ab"]
    queue.complete(child, "")
    assert queue.ids("packs") == grandchildren
    queue.complete(grandchildren[0], name)
    queue.request(o.Bury([(grandchildren[1], 0)], error=name))
    return id


CASES = [
    (done, Policy()),
    (done, KEPT),
    (dead_letter, Policy(dead_letter="dead")),
    (sleeper, KEPT),
    (cancelled_with_keys, Policy(retain_ms=HOUR_MS)),
    (family, KEPT),
]


@pytest.mark.parametrize("is_by_id", [False, True])
@pytest.mark.parametrize(("create", "policy"), [*CASES, (family, Policy())])
def test_nothing_of_a_customer_remains(create, policy, is_by_id):
    queue = Erasures(mail=policy)
    id, _ = create(queue, "ada@", ADA), create(queue, "bob@", BOB)
    step, others = o.Erase("mail", ids=(id,)) if is_by_id else BY_HEADER, queue.count("bob")
    count, _ = queue.erase(replace(step, is_dry_run=True))
    assert queue.count("ada@")
    assert queue.erase(step) == (count, 0)
    assert (queue.count("ada"), queue.count("bob")) == (0, others)
    (record,) = (each for each in queue.machine.access.tube_audit_records if each.what == "erase")
    assert (record.to, record.jobs) == (step.tubes, count)


@pytest.mark.parametrize(
    "step",
    [
        replace(BY_HEADER, tubes="other*"),
        replace(BY_HEADER, headers=(*ADA, ("region", "eu"))),
        replace(BY_HEADER, headers=(("Tenant", "ada"),)),
        replace(BY_HEADER, headers=(("Tenant", "Ada-17"),)),
        o.Erase("other", ids=(1,)),
    ],
)
@pytest.mark.parametrize(("create", "policy"), CASES)
def test_all_conditions_must_hold(create, policy, step):
    queue = Erasures(mail=policy)
    create(queue, "ada@", ADA)
    before = queue.count("ada")
    assert (queue.erase(step), queue.count("ada")) == ((0, 0), before)


def test_running_job_is_cancelled_and_erased_after_its_end():
    queue = Erasures(mail=KEPT)
    id = queue.add("reserved", headers=ADA)
    assert (queue.erase(), queue.stop_notices) == ((0, 1), [(id, "cancelled")])
    queue.complete(id, "ada@")
    assert (queue.erase(), queue.count("ada")) == ((1, 0), 0)
    assert find_outcome(queue.machine, id, queue.now, ["mail"]).error == "the result was erased"


def test_parent_learns_that_a_result_was_erased():
    queue = Erasures()
    parent = queue.open()
    done(queue, "ada@", ADA, parent=parent)
    assert queue.erase() == (1, 0)
    assert queue.machine.workflows.parents[parent].result_loss == "result-erased"


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize(
    ("step", "parents"), [(BY_HEADER, (1,)), (o.Erase("mail", ids=(1, 2)), ())]
)
def test_parent_that_stays_is_reported(step, parents, has_ended):
    queue = Erasures()
    parent = queue.add("reserved")
    child = queue.store(parent, "child:a", b"", child=o.Put("mail", [JOB], headers=ADA)).child
    if has_ended:
        queue.reserve()
        queue.complete(child, "ada@")
    reply = queue.request(replace(step, after=queue.request(step).after))
    assert (reply.done, reply.parents) == (1, parents)


@pytest.mark.parametrize(("has_failed", "parents"), [(True, (1, 2)), (False, (1,))])
def test_further_ancestors_and_records_with_an_error_are_reported(has_failed, parents):
    queue = Erasures(mail=KEPT)
    id = queue.add("reserved")
    for headers in (), ADA:
        id = queue.store(id, "child:a", b"", child=o.Put("mail", [JOB], headers=headers)).child
        queue.reserve()
    queue.complete(id, "")
    if has_failed:
        queue.request(o.Bury([(2, 0)], error="ada@"))
        queue.request(o.Delete([(2, 0)]))
    else:
        queue.complete(2, "")
    reply = queue.request(replace(BY_HEADER, after=queue.request(BY_HEADER).after))
    assert (2 in queue.machine.jobs, reply.parents) == (False, parents)


def test_steps_are_bounded_and_a_named_job_goes_last():
    queue = Erasures()
    parent = queue.add(open_ms=HOUR_MS)
    queue.add(count=MAX_REPLAY_JOBS + 1, parent=parent)
    for _ in range(2):
        queue.add(count=MAX_ERASURE_SCAN)
    step = o.Erase("mail", ids=(parent,))
    first = queue.request(replace(step, after=queue.request(step).after))
    assert (first.done, parent in queue.machine.jobs) == (MAX_REPLAY_JOBS, True)
    assert (queue.erase(step), queue.steps) == ((2, 0), 4)


def test_keys_are_scanned_in_several_steps():
    queue = Erasures()
    for number in range(MAX_ERASURE_SCAN + 2):
        put = o.Put("mail", [JOB], f"key {number}", is_key_chosen=True)
        queue.request(replace(put, headers=ADA if number % MAX_ERASURE_SCAN < 2 else ()))
        queue.now += 1
    assert queue.erase() == (4, 0)
    assert len(queue.machine.keys.used) == MAX_ERASURE_SCAN - 2


def test_deep_child_knows_its_parent_and_its_oldest_ancestors():
    queue = Erasures()
    ids = [queue.add("reserved", headers=ADA)]
    while len(ids) < 20:
        ids.append(queue.spawn(ids[-1], tube="mail").child)
        queue.reserve()
    known = [source.id for source in lineages.decode(queue.machine.tracking.ancestors[ids[-1]])]
    assert known == [*ids[: lineages.MAX_ANCESTORS - 1], ids[-2]]


@pytest.mark.parametrize(
    ("granted", "denied", "overlaps", "covers"),
    [
        ("shop.*", None, True, True),
        ("*", "other.*", True, True),
        ("*", "shop.secret", True, False),
        ("*", "*.secret", True, False),
        ("shop.mail", None, True, False),
        ("s*l", None, True, False),
        ("other.*", None, False, False),
    ],
)
def test_grants_are_compared_with_a_pattern(granted, denied, overlaps, covers):
    grants = [Grant(Right.MANAGE, granted), *[Grant(Right.MANAGE, denied, True)] * bool(denied)]
    tubes = Tubes(grants, Right.MANAGE)
    assert (tubes.overlaps("shop.*"), tubes.covers("shop.*")) == (overlaps, covers)
