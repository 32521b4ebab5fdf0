"""The worst cases of groups and parents for the work budget, and the cost for plain jobs."""

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.sessions.waits import measure_deliveries
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.jobs.workflows.harness import Flows

COUNT = 1_000
#: More groups than two entries can update.
GROUPS = 1_200


def with_groups():
    queue = Flows()
    puts = [c.Perform(1, o.Put("mail", [JOB] * 2, group=str(name))) for name in range(GROUPS)]
    queue.in_batches(puts, 100)
    return queue


def test_a_policy_reaches_many_groups_in_bounded_steps():
    queue = with_groups()
    queue.set(mail=Policy(is_ordered=True))
    assert queue.ids() == []  # an outdated group could deliver both of its jobs
    queue.settle()
    assert queue.is_bounded()
    assert (queue.machine.counts.ready, queue.machine.counts.blocked) == (GROUPS, GROUPS)


def test_many_changes_of_a_policy_in_one_entry_list_the_groups_once():
    class CountedDict(dict):
        scans = 0

        def __iter__(self):
            self.scans += 1
            return super().__iter__()

    queue = with_groups()
    groups = queue.machine.tubes["mail"].groups
    groups.by_name = CountedDict(groups.by_name)
    changes = [PolicyChange("mail", Policy(group_concurrency=limit)) for limit in range(1, 50)]
    queue.do(*(c.SetPolicies(1, [change]) for change in changes))
    assert groups.by_name.scans == 1


def test_many_children_are_cancelled_in_bounded_steps():
    queue = Flows()
    queue.add(count=COUNT, group="a", parent=queue.open())
    queue.cancel(1)
    assert 0 < len(queue.machine.jobs) < COUNT
    queue.restarted()
    queue.settle()
    assert queue.is_bounded()
    assert queue.is_empty()


def test_a_deep_chain_of_parents_is_cancelled_in_bounded_steps():
    queue = Flows()
    puts = [o.Put("parents", [JOB], parent=id, open_ms=60_000) for id in range(COUNT)]
    queue.in_batches([c.Perform(1, put) for put in puts], 100)
    queue.cancel(1)
    assert queue.settle() > 0
    assert queue.is_bounded()
    assert queue.is_empty()


def test_the_name_of_a_group_counts_toward_the_size_of_a_delivery():
    queue = Flows()
    queue.do(c.Perform(1, o.Put("mail", [o.NewJob(0, 0, 0, b"body")], group="g" * 200)))
    assert measure_deliveries(queue.machine, queue.machine.jobs.values(), 1)[1] == [204]


def test_a_plain_job_has_no_field_and_no_record_for_workflows():
    queue = Flows()
    queue.add(count=3)
    queue.ids(count=1)
    assert len(Job.__struct_fields__) == 10
    assert not any(vars(queue.machine.workflows).values())
    assert queue.machine.tubes["mail"].groups is None
