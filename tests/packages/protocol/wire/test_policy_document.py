"""Tube policies as users write them, and as the log stores them."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.protocol.schema.levels import downgrade, required_level
from raftd.protocol.schema.policy import Policy
from raftd.protocol.wire.policy_document import (
    Backoff,
    PolicyDocument,
    find_policy_problem,
    parse_document,
    to_document,
    to_policy,
)

milliseconds = st.integers(1, 10**12)
backoffs = st.one_of(
    st.none(),
    st.lists(milliseconds.map(lambda ms: ms / 1000), min_size=1, max_size=5),
    st.builds(
        Backoff,
        st.integers(10, 5_000).map(lambda ms: ms / 1000),
        st.integers(1_100, 9_000).map(lambda thousandths: thousandths / 1000),
        st.integers(5_000, 10**9).map(lambda ms: ms / 1000),
    ),
)
documents = st.builds(
    PolicyDocument,
    max_attempts=st.one_of(st.none(), st.integers(1, 2**32 - 1)),
    backoff=backoffs,
    dead_letter=st.just("dead"),
    ttl_s=milliseconds.map(lambda ms: ms / 1000),
    on_expire=st.sampled_from(["discard", "dead_letter"]),
    max_jobs=st.integers(1, 10**9),
    max_bytes=st.one_of(st.none(), st.integers(1, 10**12)),
    overflow=st.sampled_from(["reject", "drop_oldest", "dead_letter_oldest"]),
    rate=st.integers(1, 10**9).map(lambda thousandths: thousandths / 1000) | st.floats(3e-4, 1e6),
    burst=st.integers(1, 10**6),
    concurrency=st.one_of(st.none(), st.integers(1, 10**6)),
)


@given(documents)
def test_a_policy_is_shown_as_it_was_set(document):
    policy = to_policy(document)
    assert to_document(policy) == document
    assert to_policy(to_document(policy)) == policy
    assert find_policy_problem(policy) == ""


@pytest.mark.parametrize(
    ("per_s", "thousandths", "level"),
    [(0.5, 500, 0), (130 / 86_400, 2, 0), (0.0006, 1, 12), (1 / 3_600, 1, 12)],
)
def test_lower_levels_round_a_rate_unless_it_is_too_slow(per_s, thousandths, level):
    policy = to_policy(parse_document({"rate": per_s}))
    assert to_document(policy).rate == per_s
    assert (Policy(*downgrade(policy, 11)).rate, required_level(policy)) == (thousandths, level)


def test_a_policy_without_limits():
    assert to_policy(parse_document({})) == Policy()
    assert to_document(Policy()) == PolicyDocument()


@pytest.mark.parametrize(
    "policy",
    [
        Policy(max_attempts=-1),
        Policy(ttl_ms=1 << 62),
        Policy(burst=0, rate=1),
        Policy(exact_rate=1e-4),  # older clients would see no limit
        Policy(rate=1, exact_rate=float("nan")),
        Policy(rate=1, exact_rate=1e-9),
        Policy(rate=1, exact_rate=1e-8, burst=1_000),
        Policy(dead_letter="-"),
        Policy(backoff_ms=(-1,)),
        Policy(backoff_ms=(1,) * 101),
        Policy(backoff_ms=(1,), backoff_factor=2_000, backoff_max_ms=10),  # would not increase
        Policy(backoff_ms=(10,), backoff_factor=1_099, backoff_max_ms=10),
        Policy(backoff_ms=(10, 20), backoff_factor=2_000, backoff_max_ms=100),
        Policy(backoff_max_ms=100),
    ],
)
def test_invalid_policies_are_rejected(policy):
    assert find_policy_problem(policy) != ""


@pytest.mark.parametrize(
    ("fields", "holds"),
    [({}, False), ({"ordered": True}, True), ({"ordered": True, "on_dead": "continue"}, False)],
)
def test_ordered_group_stops_at_a_dead_job_by_default(fields, holds):
    policy = to_policy(parse_document(fields))
    assert policy.holds_on_dead is holds
    assert to_policy(parse_document(msgspec.to_builtins(to_document(policy)))) == policy


def test_burst_of_one_differs_from_the_default():
    default, explicit = (to_policy(PolicyDocument(rate=50, burst=burst)) for burst in (None, 1))
    assert explicit == Policy(rate=50_000) != default
    assert [to_document(policy).burst for policy in (default, explicit)] == [None, 1]
    assert downgrade(default, 12) == downgrade(explicit, 12)
