"""Each check of groups, parents, pipelines and replacing in `raftd chaos` can fail."""

import pytest

from raftd.lab.chaos.workflow_checks import AttemptRecord, ParentRecord, SeriesRecord, check

pytestmark = pytest.mark.slow


def ran(name, token, started_s=None, id=None, ended="yes", **fields):
    """Return an attempt that lasts half a second, by default from the second `token`."""
    started_s = token if started_s is None else started_s
    id = ord(name) if id is None else id
    return AttemptRecord(name, id, token, started_s, started_s + 0.5, ended=ended, **fields)


def find_kinds(attempts, series=(), parents=()):
    return {problem.partition(":")[0] for problem in check(list(series), list(parents), attempts)}


@pytest.mark.parametrize(
    ("limit", "attempts", "kinds"),
    [
        (1, [ran("a", 1, is_last=False), ran("a", 2), ran("b", 3), ran("c", 4)], set()),
        (1, [ran("a", 1, 3, ended="no"), ran("a", 2), ran("b", 3), ran("c", 4)], set()),
        (1, [ran("a", 1, ended="unknown"), ran("a", 2), ran("b", 3), ran("c", 4)], set()),
        (1, [ran("a", 1), ran("c", 2), ran("b", 3)], {"order"}),
        (1, [ran("a", 1, is_last=False), ran("b", 2), ran("a", 3), ran("c", 4)], {"order"}),
        (1, [ran("a", 1), ran("b", 2, 1.2), ran("c", 3)], {"limit"}),
        (2, [ran("b", 1), ran("a", 2, 1.2), ran("c", 3)], set()),
        (2, [ran("a", 1), ran("b", 2, 1.2), ran("c", 3, 1.4)], {"limit"}),
        (1, [ran("a", 1), ran("b", 2)], {"lost"}),
        (1, [ran("a", 1), ran("b", 2, ended="no"), ran("c", 3)], {"lost"}),
        (1, [ran("a", 1), ran("b", 2), ran("b", 3), ran("c", 4)], {"doubled"}),
        (1, [ran("a", 1), ran("b", 2), ran("c", 3), ran("c", 4, id=1, ended="no")], {"doubled"}),
    ],
)
def test_groups_and_pipelines(limit, attempts, kinds):
    assert find_kinds(attempts, [SeriesRecord(limit, names=["a", "b", "c"])]) == kinds


@pytest.mark.parametrize(
    ("attempts", "kinds"),
    [
        ([ran("c", 1)], set()),
        ([ran("a", 1), ran("b", 2)], {"lost"}),
        ([ran("c", 1), ran("a", 2)], {"order"}),
        ([ran("a", 1), ran("c", 2, 1.2)], {"limit"}),
    ],
)
def test_replaced_jobs(attempts, kinds):
    assert find_kinds(attempts, [SeriesRecord(1, True, ["a", "b", "c"])]) == kinds


@pytest.mark.parametrize(
    ("attempts", "closed_s", "kinds"),
    [
        ([ran("p", 5, children=(2, 2))], 0, set()),
        ([ran("p", 5, children=(2, 2))], 6, {"parent"}),
        ([ran("p", 5, 3.2, children=(2, 2))], 0, {"parent"}),
        ([ran("p", 2, 5, children=(2, 2))], 0, {"parent"}),
        ([ran("p", 5, children=(2, 1))], 0, {"parent"}),
        ([ran("p", 5, children=(2, 2)), ran("p", 6, id=1, children=(2, 2))], 0, {"doubled"}),
        ([], 0, {"lost"}),
    ],
)
def test_parents(attempts, closed_s, kinds):
    parent = ParentRecord("p", ["a", "b"], closed_s)
    assert find_kinds([ran("a", 1), ran("b", 3), *attempts], parents=[parent]) == kinds
