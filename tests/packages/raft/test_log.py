"""The log in memory: the terms of its entries, and the order of its indexes."""

import pytest

from raftd.raft.log import Log
from raftd.raft.ready import NO_BASE
from tests.packages.raft.harness import entries


def list_terms(log: Log) -> list[int | None]:
    return [log.term_at(index) for index in range(1, log.last_index + 1)]


@pytest.mark.parametrize("evicted", range(5))
def test_restarted_log_has_the_term_of_every_entry(evicted):
    log = Log(entries(1, 2, 2, 4, 5)[evicted:], NO_BASE, [(1, 1), (2, 2), (4, 4), (5, 5)])
    assert (log.offset, list_terms(log)) == (0, [1, 2, 2, 4, 5])


def test_truncation_removes_only_the_terms_of_the_replaced_entries():
    log = Log(entries(1, 2, 5, 5))
    log.merge(entries(3, 3, first=3))
    assert list_terms(log) == [1, 2, 3, 3]
    assert [log.find_conflict_by_term(term, 4) for term in (1, 2, 3)] == [1, 2, 4]


def test_entry_after_a_gap_is_not_appended():
    with pytest.raises(ValueError, match="entry 3 does not follow entry 1"):
        Log(entries(1)).append(entries(1, first=3))


def test_missing_entry_cannot_be_committed():
    with pytest.raises(AssertionError, match="after the last entry"):
        Log(entries(1)).commit_to(2)


def test_uncommitted_entry_cannot_be_applied():
    with pytest.raises(AssertionError, match="cannot apply entry 1"):
        Log(entries(1)).applied(1)
