"""The names of checkpoints, on which the workers of all languages and the dashboard agree.

The name of a checkpoint is one of these prefixes, followed by the name that the application has
given to a step, a wait or a child.
"""

from __future__ import annotations

import json
import re

#: The result of a step, as JSON.
STEP = "step:"
#: A final failure that the task has handled: `{"error": TEXT}`, and for a child also `"outcome"`.
FAILURE = "failure:"
#: The value of a signal, as JSON. It is empty if the wait has ended without a value.
SIGNAL = "signal:"
#: The timeout of a wait or the length of a sleep, in milliseconds from the time of the checkpoint.
DEADLINE = "deadline:"
#: The id of a child.
CHILD = "child:"
#: The result of a child that is done.
RESULT = "result:"

PREFIXES = STEP, FAILURE, SIGNAL, DEADLINE, CHILD, RESULT

_STEP_ERROR = re.compile(r'step ("(?:[^"\\\x00-\x1f]|\\["\\bfnrt]|\\u[0-9a-f]{4})*"): ')


def split_name(name: str) -> tuple[str, str]:
    """Return the prefix of a checkpoint's name, and the application's name."""
    kind, colon, rest = name.partition(":")
    return kind + colon, rest


def to_step_error(step: str, error: str) -> str:
    """Return the error of an attempt that has failed in `step`."""
    return f"step {json.dumps(step, ensure_ascii=False)}: {error}"


def split_step_error(error: str) -> tuple[str, str]:
    """Return the step in which an attempt has failed, or "", and the rest of its error."""
    match = _STEP_ERROR.match(error)
    return (json.loads(match[1]), error[match.end() :]) if match else ("", error)
