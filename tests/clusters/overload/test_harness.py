"""The tests under overload accept only the elections that stalls can have caused."""

import pytest

from tests.clusters.overload.harness import count_unexplained_elections

pytestmark = [pytest.mark.extended, pytest.mark.slow]


@pytest.mark.parametrize(
    ("last_term", "led", "stalls", "unexplained"),
    [
        pytest.param(1, {1}, 0, 0, id="no election"),
        pytest.param(2, {1}, 0, 1, id="no stall"),
        pytest.param(2, {1, 2}, 1, 0, id="one stall"),
        pytest.param(3, {1, 3}, 1, 0, id="split vote"),
        pytest.param(4, {1, 2, 3, 4}, 1, 2, id="too few stalls"),
    ],
)
def test_stall_explains_one_election(last_term, led, stalls, unexplained):
    assert count_unexplained_elections(1, last_term, led, stalls) == unexplained
