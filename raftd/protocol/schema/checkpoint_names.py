"""The names of checkpoints, on which the workers of all languages and the dashboard agree.

The name of a checkpoint is one of these prefixes, followed by the name that the application has
given to a step, a wait or a child. The prefix also has the number of a repeated name, and that of
a try: `step#2:NAME`, `error#2/3:NAME`. The application's name can contain any character.
"""

import json
import re
from typing import NamedTuple

#: The result of a step, as JSON.
STEP = "step:"
#: The beginning of a try of a step. It is empty.
START = "start:"
#: The end of a try without a result, as JSON: `error`, `kind`, and `delay_ms` unless it is final.
#: `{"snoozed": true}` instead resets the number of failed tries.
ERROR = "error:"
#: A final failure that the task has handled, as JSON: `error`, `kind`, and a child's `outcome`.
#: `after` is the number of checkpoints that were stored before the failure.
FAILURE = "failure:"
#: The mark that a step or a child has run for an exception that made the job dead, with its error.
CLEANUP = "cleanup:"
#: The value of a signal, as JSON. It is empty if the wait has ended without a value.
SIGNAL = "signal:"
#: The timeout of a wait or the length of a sleep, in milliseconds from the time of the checkpoint.
DEADLINE = "deadline:"
#: Written by the cluster before the first value of a step that is kept. It is empty.
KEEP = "keep:"
#: The mark that all signals of this name are appended. Workers ignore its value.
MAILBOX = "mailbox:"
#: The end of a wait for a mailbox without a value. It is empty.
TIMEOUT = "timeout:"
#: Only in the record of a job that has ended: a signal that the job has not read.
UNREAD = "unread:"
#: The id of a child.
CHILD = "child:"
#: The result of a child that is done.
RESULT = "result:"
#: The point from which a cancelled job cleans up. It is empty, and has no name.
CANCEL = "cancel:"
#: Written by the cluster, without a name: the tube in which the job has died or was buried.
DEATH = "death:"
#: Written by the cluster, without a name: a kick has ended the backoffs of the steps. It is empty.
KICK = "kick:"

_FIRST_PREFIXES = STEP, FAILURE, SIGNAL, DEADLINE, CHILD, RESULT
#: The prefixes that are followed by a name, and those that are not.
NAMED = *_FIRST_PREFIXES, START, ERROR, CLEANUP, MAILBOX, TIMEOUT, KEEP
UNNAMED = CANCEL, DEATH, KICK
#: The beginnings of the checkpoints that a job can receive before it runs.
RECEIVED = SIGNAL[:-1], MAILBOX

_NAME = re.compile(r"([^#/:]*)(?:#([1-9][0-9]{0,8}))?(?:/([1-9][0-9]{0,8}))?:(.*)", re.DOTALL)
_STEP_ERROR = re.compile(r'step ("(?:[^"\\\x00-\x1f]|\\["\\bfnrt]|\\u[0-9a-f]{4})*"): ')


class Name(NamedTuple):
    """The parts of a checkpoint's name. `use` counts from 1, and `attempt` is 0 outside a try."""

    prefix: str
    name: str
    use: int = 1
    attempt: int = 0


def join(prefix: str, name: str, use: int = 1, attempt: int = 0) -> str:
    if use == 1 and not attempt:
        return prefix + name
    return f"{prefix[:-1]}{f'#{use}' * (use > 1)}{f'/{attempt}' * (attempt > 0)}:{name}"


def parse(text: str) -> Name:
    """Return the parts of a checkpoint's name. The prefix is empty if it has another form."""
    head, colon, name = text.partition(":")
    if (prefix := head + colon) in _FIRST_PREFIXES:  # most names, in a third of the time
        return tuple.__new__(Name, (prefix, name, 1, 0))
    if (match := _NAME.fullmatch(text)) is None:
        return Name("", text)
    return Name(match[1] + ":", match[4], int(match[2] or 1), int(match[3] or 0))


def is_new(text: str) -> bool:
    """Return whether a checkpoint's name has a form that feature level 12 does not know."""
    return not text.startswith(_FIRST_PREFIXES)


def to_step_error(step: str, error: str) -> str:
    """Return the error of an attempt that has failed in `step`."""
    return f"step {json.dumps(step, ensure_ascii=False)}: {error}"


def split_step_error(error: str) -> tuple[str, str]:
    """Return the step in which an attempt has failed, or "", and the rest of its error."""
    match = _STEP_ERROR.match(error)
    return (json.loads(match[1]), error[match.end() :]) if match else ("", error)
