"""A small number of randomly changed inputs, and structures that hypothesis generates."""

from random import Random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.protocols.fuzzing import unauthenticated
from tests.protocols.fuzzing.__main__ import run
from tests.protocols.fuzzing.mutate import load_corpus, mutate
from tests.protocols.fuzzing.targets import TARGETS, use_corpus

pytestmark = pytest.mark.extended

_MESSAGES = ("frames", "peer messages", "client requests", "answers", "entries", "snapshot pieces")

numbers = st.one_of(st.integers(0, 60), st.integers(-(1 << 63), (1 << 64) - 1))
leaves = st.one_of(
    st.none(), st.booleans(), numbers, st.floats(), st.text(max_size=20), st.binary(max_size=20)
)
structures = st.recursive(
    leaves,
    lambda inner: st.one_of(
        st.lists(inner, max_size=8), st.dictionaries(numbers, inner, max_size=3)
    ),
    max_leaves=30,
)
tagged = st.builds(
    lambda tag, rest: [tag, *rest], st.integers(0, 62), st.lists(structures, max_size=9)
)


@pytest.fixture(autouse=True, scope="module")
def _corpus():
    use_corpus(load_corpus())


def test_mutated_inputs_are_decoded_or_rejected():
    """CI runs a million inputs with `python -m tests.protocols.fuzzing`."""
    counts = run(10_000, seed=20_261_127)
    assert sum(counts[name] for name in TARGETS) == 10_000
    for name in TARGETS:
        assert counts[f"{name}, accepted"] < counts[name]


@given(tagged, st.randoms(use_true_random=False))
def test_generated_structures_are_decoded_or_rejected(structure, random):
    data = msgspec.msgpack.encode(structure)
    for name in _MESSAGES:
        decode, _, _ = TARGETS[name]
        assert decode(data, random) in (True, False)


@pytest.mark.parametrize("depth", [100, 10_000, 1_000_000])
def test_deep_nesting_is_rejected(depth):
    for data in (b"\x91" * depth, b"\x81\x01" * depth, b"\x94\x14\x01\x01" + b"\x91" * depth):
        for name in _MESSAGES[1:]:
            decode, _, _ = TARGETS[name]
            assert decode(data, Random(1)) is False


def test_same_seed_gives_same_inputs():
    examples = load_corpus()["client"]
    first, second = ([mutate(data, examples, Random(7)) for data in examples] for _ in range(2))
    assert first == second
    assert first != examples


def test_unauthenticated_input_changes_and_discloses_nothing():
    assert sum(unauthenticated.run(1_000, 1).values()) == 1_000
