"""Read files up to a size limit, and text in the encodings and line endings of common editors."""

import codecs
from collections.abc import Iterator
from io import BytesIO, TextIOWrapper
from pathlib import Path
from typing import BinaryIO

from raftd.common.errors import RaftdError
from raftd.common.limits import MAX_JOB_BYTES_CEILING

_UTF16_ENCODINGS = {codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
UTF16_MARKS = tuple(_UTF16_ENCODINGS)
#: Maximum size in bytes of a file that is read as a whole. The file can be the body of a job.
MAX_FILE_BYTES = MAX_JOB_BYTES_CEILING


class TextFileError(RaftdError, ValueError):
    """A file is too large or is not valid text. The message names the file and the problem."""


def read_all(file: BinaryIO, name: str) -> bytes:
    """Return the rest of a file, which can have up to `MAX_FILE_BYTES` bytes.

    `name` is the file name for error messages. Raises TextFileError and OSError.
    """
    data = file.read(MAX_FILE_BYTES + 1)
    if len(data) > MAX_FILE_BYTES:
        raise TextFileError(f"{name} is too large: the maximum is {MAX_FILE_BYTES:,} bytes")
    return data


def read_bytes(path: str | Path) -> bytes:
    """Return the contents of a file, with the limit and the exceptions of `read_all`."""
    with open(path, "rb") as file:
        return read_all(file, str(path))


def read_raw_lines(file: BinaryIO, name: str, max_bytes: int | None = None) -> Iterator[bytes]:
    """Yield the lines of a file without line endings or byte-order marks.

    UTF-16 with a byte-order mark is converted to UTF-8. Lines end with LF or CRLF, or all lines end
    with CR. A line can have `max_bytes` bytes, by default as many as a job. `name` is the file name
    for error messages. Raises TextFileError and OSError.
    """
    number, max_bytes = 0, max_bytes or MAX_JOB_BYTES_CEILING
    try:
        for number, line in enumerate(_split(file, max_bytes), 1):
            if len(line) > max_bytes + len(b"\r\n"):
                raise TextFileError(
                    f"{name}: line {number} is too long: the maximum is {max_bytes:,} bytes"
                )
            line = line.removeprefix(codecs.BOM_UTF8)
            if number == 1 and b"\r" in line and not line.endswith(b"\n"):
                yield from line.splitlines()
            else:
                yield line.removesuffix(b"\n").removesuffix(b"\r")
    except UnicodeDecodeError:
        raise TextFileError(f"{name}: invalid UTF-16 after line {number}") from None


def read_lines(file: BinaryIO, name: str, max_bytes: int | None = None) -> Iterator[str]:
    """Yield the same lines as `read_raw_lines`, as text. Raises TextFileError and OSError."""
    for number, line in enumerate(read_raw_lines(file, name, max_bytes), 1):
        if problem := find_encoding_problem(line):
            raise TextFileError(f"{name}: line {number} {problem}: save the file as UTF-8 text")
        yield line.decode()


def find_encoding_problem(line: bytes) -> str:
    """Return the reason why a line is not UTF-8 text, or "" if it is."""
    if b"\0" in line:
        return "contains a NUL character"
    try:
        line.decode()
    except UnicodeDecodeError as error:
        return f"is not UTF-8 text (byte 0x{line[error.start]:02x})"
    return ""


def _split(file: BinaryIO, max_bytes: int) -> Iterator[bytes]:
    """Yield the lines of a file in UTF-8, with line endings. Lines that are too long are split."""
    limit = max_bytes + len(b"\r\n") + 1
    line = file.readline(len(codecs.BOM_UTF16))
    if line in _UTF16_ENCODINGS:
        text = TextIOWrapper(file, _UTF16_ENCODINGS[line], newline="\n")
        try:
            yield from map(str.encode, iter(lambda: text.readline(limit), ""))
        finally:
            if not file.closed:
                text.detach()  # the wrapper would close the caller's file
    elif line:
        yield line if line.endswith(b"\n") else line + file.readline(limit)
        yield from iter(lambda: file.readline(limit), b"")


def read_text(path: str) -> str:
    """Read a text file, and convert line endings to LF. Raises TextFileError and OSError."""
    return "".join(f"{line}\n" for line in read_lines(BytesIO(read_bytes(path)), path))


def read_first_line(path: str) -> str:
    """Return the first line of a text file, or "". Raises TextFileError and OSError."""
    with open(path, "rb") as file:
        return next(read_lines(file, path), "")
