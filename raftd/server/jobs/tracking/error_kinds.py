"""Classification of errors, so that failures with the same cause can be grouped.

An error with a Python traceback is identified by its class and by the statement that raised it.
Other errors are identified by their first line. Numbers and ids are ignored in both cases.
"""

import re
from hashlib import blake2b
from itertools import takewhile
from typing import NamedTuple

from raftd.common.limits import ERROR_KIND_LENGTH, MAX_FAILED_ATTEMPT_LENGTH
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.state import Queue

#: Maximum length of a title or a place. It is less than the length of a stored error, so that the
#: length of a masked id does not determine where a title ends.
_MAX_TITLE_LENGTH = 100
_NO_ERROR = "no error was reported"
_CLASS = re.compile(r"[A-Za-z_][\w.]*(?=: |$)")
_WORD = re.compile(r"[\w-]+(?:[.,]\d+)*(?:@[\w.-]+)?")
_VARIABLE = re.compile(r"[\d@]")
_FRAME = re.compile(r'^[ |]*File "([^"\n]*)", line \d+, in (.*)(?:\n[ |]{4,}(.*))?', re.MULTILINE)
_LIBRARY = re.compile(r"-packages[/\\]|[/\\]lib[/\\]python|^<")


class Classification(NamedTuple):
    """The kind of an error. `title` is its masked text, and `place` is "" without a traceback."""

    id: str
    title: str
    place: str


def classify(error: str, traceback: str) -> Classification:
    """Return the kind of an error."""
    line = error[:MAX_FAILED_ATTEMPT_LENGTH].partition("\n")[0]
    name = match[0] if (match := _CLASS.match(line)) else ""
    title = (name + _mask(line[len(name) :]))[:_MAX_TITLE_LENGTH] or _NO_ERROR
    place, statement = _find_place(traceback)
    key = f"{name or title}\n{_mask(place)}\n{_mask(statement)}" if place else title
    id = blake2b(key.encode(), digest_size=ERROR_KIND_LENGTH // 2).hexdigest()
    return Classification(id, title, place)


def merge_titles(first: str, second: str) -> str:
    """Return a title that is true of two errors of one kind: their common words, and "…"."""
    if first == second:
        return first
    pairs = zip(first.split(" "), second.split(" "), strict=False)
    common = " ".join(word for word, _ in takewhile(lambda pair: pair[0] == pair[1], pairs))
    return f"{common or first.partition(':')[0] + ':'} …"


def reduce_title(title: str) -> str:
    """Return a title without any part of a message."""
    name = _CLASS.match(title)
    return f"{name[0]}: …" if name and name[0] != title else "…"


def _mask(text: str) -> str:
    """Replace each word that has a digit, and each email address."""
    return _WORD.sub(lambda word: "<n>" if _VARIABLE.search(word[0]) else word[0], text)


def _find_place(traceback: str) -> tuple[str, str]:
    """Return the function and the statement of the innermost frame, preferably not in a library."""
    frames = _FRAME.findall(traceback.rpartition("Traceback (most recent call last):")[2])
    if not frames:
        return "", ""
    own = (frame for frame in reversed(frames) if not _LIBRARY.search(frame[0]))
    path, function, statement = next(own, frames[-1])
    file = "/".join(path.replace("\\", "/").split("/")[-2:])
    return f"{file} in {function}"[-_MAX_TITLE_LENGTH:], statement[:_MAX_TITLE_LENGTH]


def find_last_error(queue: Queue, job: Job, since_ms: int = 0) -> tuple[str, str]:
    """Return the error and the traceback of the job's last failure, if it is from `since_ms` on.

    A job that was buried without an error has none, regardless of its earlier attempts.
    """
    details, error = queue.tracking.find_details(job.id), queue.clients.errors.get(job.id) or ""
    if not details.failures:  # memory was low, or the feature level was below 8
        return error, ""
    time_ms, _, start = details.failures[-1]
    if job.state is JobState.BURIED and not queue.policy_record(job).dead_reason:
        since_ms = job.buried_ms
    if time_ms < since_ms:
        return "", ""
    return error if start and error.startswith(start) else start, details.traceback
