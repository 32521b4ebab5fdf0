"""A side table takes part in the life of its jobs without code elsewhere."""

from operator import attrgetter
from typing import get_args

import pytest

from raftd.protocol.schema import operations as o
from raftd.server.jobs.capacity import request_costs
from raftd.server.jobs.containers.side_tables import (
    OptionTable,
    SideTable,
    SideTables,
    SideTableTotals,
)
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.format import SideTablePiece
from tests.packages.server.jobs.harness import JOB, Policies


class Fingerprints(OptionTable):
    """A table for a field of a put that the queue does not store with the job."""

    def to_row(self, put):
        return put.fingerprint or None

    def measure(self, row):
        return 100 + len(row), 100 + len(row)

    def count_text_bytes(self, row):
        return len(row)


@pytest.mark.parametrize("is_paged", [False, True])
def test_totals_follow_the_rows(is_paged):
    tables = SideTables()
    first = SideTable(tables, 10, is_from_put=True, is_paged=is_paged, weight=4)
    second = SideTable(tables, 7, is_paged=is_paged, has_own_removal=True)
    first.update({2: "b", 1: "a"})
    first[1] = second[1] = "c"
    assert list(first.sorted_items()) == [(1, "c"), (2, "b")]
    assert (tables.totals, tables.items) == (SideTableTotals(27, 20), 9)
    tables.jobs_removed([1])
    assert (first, second) == ({2: "b"}, {1: "c"})
    assert (first.discard(1), first.discard(2), second.pop(1)) == (None, "b", "c")
    assert (tables.totals, tables.items) == (SideTableTotals(0, 0), 0)
    with pytest.raises(KeyError):
        del first[1]


@pytest.mark.parametrize("is_paged", [False, True])
def test_a_large_table_is_freed_in_steps(is_paged):
    table = SideTable(SideTables(), 1, is_paged=is_paged)
    table.update(dict.fromkeys(range(30_000), "row"))
    assert len(list(table.clear_in_steps())) > 2
    assert not list(table)


def test_a_new_option_table_is_filled_charged_counted_and_emptied():
    queue = Policies()
    machine = queue.machine
    table = Fingerprints(machine.side_tables)
    plain, put = o.Put("mail", [JOB] * 2), o.Put("mail", [JOB] * 2, fingerprint=b"12345")
    queue.request(o.Declare("mail"))
    before = machine.usage.stored_bytes, machine.items
    cost, plain_cost = (request_costs.of_put(machine, each, ["mail"]) for each in (put, plain))
    assert (cost.memory_bytes - plain_cost.memory_bytes, cost.other_bytes) == (210, 10)
    queue.request(put)
    assert table == {1: b"12345", 2: b"12345"}
    assert machine.usage.stored_bytes == before[0] + cost.memory_bytes
    assert machine.items == before[1] + 4
    queue.request(o.Delete([(1, 0), (2, 0)]))
    assert not table
    assert (machine.usage.stored_bytes, machine.items) == before


def test_each_side_table_is_in_snapshots():
    machine = StateMachine()
    with_own_code = ["policies.policy_records", "workflows.members", "workflows.parents"]
    with_own_code.append("kept_errors")
    paths = with_own_code + [kind.table for kind in get_args(SideTablePiece)]
    stored = attrgetter(*paths)(machine)
    assert sorted(map(id, stored)) == sorted(map(id, machine.side_tables.all))
