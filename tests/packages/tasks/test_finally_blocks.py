"""`is_in_finally` agrees with the source of generated functions."""

import asyncio
import random
from contextlib import nullcontext

import pytest

from raftd.tasks.workflows.finally_blocks import is_in_finally

#: Statements with their blocks. An upper-case block is in `finally`.
STATEMENTS = [
    "try: a|finally: A",
    "try: a|except KeyError: a",
    "try: a|except KeyError as error: a|else: a|finally: A",
    "try: a|except* KeyError: a|finally: A",
    "with nullcontext(): a",
    "async with nullcontext(): a",
    "for _ in range(1): a",
    "async for _ in once(): a",
]


def generate_block(rng, depth, is_inside):
    lines = []
    for _ in range(rng.randint(1, 2)):
        if depth == 0 or rng.random() < 0.25:
            lines.append(rng.choice(["check({})", "await check_later({})"]).format(is_inside))
            continue
        for clause in rng.choice(STATEMENTS).split("|"):
            block = generate_block(rng, depth - 1, is_inside or clause.endswith("A"))
            lines += [clause[:-2], *(f"    {line}" for line in block)]
    return lines


async def once():
    yield


@pytest.mark.parametrize("seed", range(40))
def test_only_calls_in_finally_blocks_are_found(seed):
    answers = []

    def check(expected):
        answers.append((is_in_finally(), expected))

    async def check_later(expected):
        await asyncio.sleep(0)
        check(expected)

    block = generate_block(random.Random(seed), 3, False)
    source = "\n    ".join(["async def function():", "try:", *(f"    {line}" for line in block)])
    source += "\n        return\n    finally:\n        check(True)"
    scope = {"check": check, "check_later": check_later, "nullcontext": nullcontext, "once": once}
    exec(source, scope)
    asyncio.run(scope["function"]())
    assert len(answers) > 1
    assert all(found == expected for found, expected in answers), source
