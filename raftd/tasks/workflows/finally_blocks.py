"""Find out whether the running code is in a `finally` block, although no exception was raised.

The compiler copies such a block: once for the normal end of `try`, and once into an exception
handler. This module looks for the second copy, because the source file can have changed.
"""

import dis
import inspect
from functools import lru_cache
from itertools import islice, pairwise
from types import CodeType
from typing import Any, cast

#: The modules that call the function of a task or a branch.
_CALLERS = "raftd.tasks.handler", "asyncio.events"


def is_in_finally() -> bool:
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__") not in _CALLERS:
        place = next(islice(frame.f_code.co_positions(), frame.f_lasti // 2, None))
        if place in _find_handlers(frame.f_code):
            return True
        frame = frame.f_back
    return False


@lru_cache
def _find_handlers(code: CodeType) -> set[object]:
    """Return the source positions of the instructions in `except` and `finally` blocks."""
    bytecode = dis.Bytecode(code)
    entries = cast(Any, bytecode).exception_entries
    targets = {at: each.target for each in entries for at in range(each.start, each.end, 2)}
    # An exception anywhere in a handler passes the handler's exit, which restores the outer one.
    exit_of = {
        first.offset: targets[first.offset]
        for first, second in pairwise(bytecode)
        if first.opname == "PUSH_EXC_INFO" and second.opname != "WITH_EXCEPT_START"
    }

    def is_in_handler(offset: int) -> bool:
        if (target := targets.get(offset)) is None:
            return False
        # The body of a `try` only leads to a handler, so the search continues behind its exit.
        return target in exit_of.values() or is_in_handler(exit_of.get(target, target))

    calls = (each for each in bytecode if each.opname.startswith(("CALL", "PRECALL", "SEND")))
    return {each.positions for each in calls if is_in_handler(each.offset)}
