"""The conclusions that node 1 draws from hashes."""

import pytest

from raftd.server.node.peers.comparison.verdict import find_verdict

THREE = [(1, 2, 3)]


def conclude(hashes, voter_sets=THREE):
    verdict = find_verdict(1, hashes, voter_sets, {})
    assert not (verdict.has_diverged and verdict.is_disputed)
    return "diverged" if verdict.has_diverged else "disputed" if verdict.is_disputed else "fine"


@pytest.mark.parametrize(
    ("letters", "voter_sets", "expected"),
    [
        ("aaa", THREE, "fine"),
        ("aab", THREE, "fine"),
        ("abb", THREE, "diverged"),
        ("abc", THREE, "disputed"),
        ("ab", THREE, "disputed"),
        ("a", THREE, "fine"),
        ("ab", [(1, 2)], "disputed"),
        ("aabb", [(1, 2, 3, 4)], "disputed"),
        ("abb", [(1, 2, 3, 4, 5)], "disputed"),
        ("abb", [(1, 2)], "disputed"),  # node 3 is a learner
        ("ab", [(2,)], "diverged"),  # node 1 is a learner
        ("abbaa", [(1, 2, 3), (1, 4, 5)], "disputed"),
    ],
)
def test_only_a_majority_of_the_voters_decides(letters, voter_sets, expected):
    hashes = {node: {7: letter.encode()} for node, letter in enumerate(letters, 1)}
    assert conclude(hashes, voter_sets) == expected


@pytest.mark.parametrize(
    ("letters", "voter_sets", "is_disputed", "is_confirmed"),
    [
        ("abb", THREE, True, False),
        ("aba", THREE, True, False),
        ("aab", THREE, False, True),
        ("aaa", THREE, False, True),
        ("a-a", THREE, False, False),
        ("a-a", [(1, 3)], False, True),
    ],
)
def test_copy_from_an_unknown_source_outvotes_no_voter(
    letters, voter_sets, is_disputed, is_confirmed
):
    hashes = {node: {7: text.encode()} for node, text in enumerate(letters, 1) if text != "-"}
    verdict = find_verdict(1, hashes, voter_sets, copies={3: 0})
    assert (verdict.is_disputed, verdict.is_confirmed) == (is_disputed, is_confirmed)
    assert not verdict.has_diverged


@pytest.mark.parametrize(
    ("letters", "copies", "has_diverged"),
    [
        ("abb", {3: 1}, True),
        ("abb", {3: 2}, False),
        ("abb", {2: 1, 3: 1}, False),  # writing or reading the snapshot may have failed alike
        ("abb", {3: 1, 1: 2}, False),  # the state of node 3 stems from node 2
        ("abbb-", {3: 5}, False),  # node 5 may have been wrong, too
        ("abbba", {3: 1, 4: 5}, True),
    ],
)
def test_copy_counts_only_against_its_source(letters, copies, has_diverged):
    hashes = {node: {7: text.encode()} for node, text in enumerate(letters, 1) if text != "-"}
    verdict = find_verdict(1, hashes, [range(1, len(letters) + 1)], copies)
    assert (verdict.has_diverged, verdict.is_disputed) == (has_diverged, not has_diverged)


def test_hashes_at_different_entries_are_not_compared():
    assert conclude({1: {7: b"a"}, 2: {8: b"b"}, 3: {8: b"b"}}) == "fine"


def test_newest_entry_with_a_majority_decides():
    assert conclude({1: {7: b"a", 8: b"c"}, 2: {7: b"b", 8: b"c"}, 3: {7: b"b"}}) == "fine"
    assert conclude({1: {7: b"a", 8: b"c"}, 2: {7: b"b", 8: b"d"}, 3: {7: b"b"}}) == "diverged"


def test_agreement_before_a_member_failed_does_not_hide_a_dispute():
    assert conclude({1: {7: b"a", 8: b"b"}, 2: {7: b"a", 8: b"c"}, 3: {7: b"a"}}) == "disputed"


@pytest.mark.parametrize(("newer", "expected"), [({}, "disputed"), ({8: b"c"}, "fine")])
def test_dispute_lasts_until_the_differing_peer_agrees(newer, expected):
    hashes = {1: {7: b"a", 8: b"c"}, 2: {7: b"a", 8: b"c"}, 3: {7: b"b", **newer}}
    assert conclude(hashes, [range(1, 8)]) == expected
