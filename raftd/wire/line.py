"""Parser and encoder for the line protocol (the beanstalkd protocol).

The parser buffers received bytes until the caller requests the next command, so that the caller can
throttle a connection. Bodies of rejected jobs are skipped without being buffered.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from raftd.jobs import commands as c
from raftd.jobs import replies as r
from raftd.wire.buffer import Buffer

#: Maximum length of a line including its CRLF, in bytes (beanstalkd's LINE_BUF_SIZE).
MAX_LINE_BYTES = 224
#: Maximum length of a tube name in bytes (beanstalkd's MAX_TUBE_NAME_LEN without the NUL).
MAX_TUBE_NAME_BYTES = 200

BAD_FORMAT = b"BAD_FORMAT\r\n"
UNKNOWN_COMMAND = b"UNKNOWN_COMMAND\r\n"
DRAINING = b"DRAINING\r\n"
NOT_FOUND = b"NOT_FOUND\r\n"
EXPECTED_CRLF = b"EXPECTED_CRLF\r\n"
JOB_TOO_BIG = b"JOB_TOO_BIG\r\n"
#: Extensions to beanstalkd: replies to unauthorized commands and to `auth` (docs/security.md).
NOT_AUTHORIZED = b"NOT_AUTHORIZED\r\n"
AUTHORIZED = b"AUTHORIZED\r\n"

_U32 = 0xFFFF_FFFF
_U64 = 0xFFFF_FFFF_FFFF_FFFF
_MAX_TIMEOUT_S = 0x7FFF_FFFF
_TUBE = re.compile(rb"[A-Za-z0-9+/;.$_()][A-Za-z0-9\-+/;.$_()]{0,%d}" % (MAX_TUBE_NAME_BYTES - 1))
_NUMBER = re.compile(rb" *([0-9]+)")
_LAX_NUMBER = re.compile(rb"[ \t\n\v\f\r]*([+-]?)([0-9]+)")
_PAUSE = re.compile(rb" *([^ ]+) +([0-9]+)")
_AUTH = re.compile(rb"([!-~]+) +([!-~]+)")
_PUT = re.compile(rb" *([0-9]+) +([0-9]+) +([0-9]+) +([0-9]+)")
#: The usual format of a put. Numbers of up to nine digits are always in range.
_COMMON_PUT = re.compile(rb"put ([0-9]{1,9}) ([0-9]{1,9}) ([0-9]{1,9}) ([0-9]{1,9})\r\n")


class Request(msgspec.Struct, frozen=True, gc=False):
    """A verb and its arguments.

    The verbs "error", "big-put" and "open-put" denote invalid requests. Their only argument is the
    reply. "big-put" (the job is too large) and "open-put" (the body has no CRLF) count as puts in
    the statistics.
    """

    verb: str
    args: tuple[int | str | bytes, ...] = ()


class Put(NamedTuple):
    """The arguments of a put whose body has not been received completely."""

    pri: int
    delay_s: int
    ttr_s: int
    size: int


def is_tube_name(name: str) -> bool:
    """Return whether `name` is 1 to 200 letters, digits or `-+/;.$_()`, with no leading hyphen."""
    return name.isascii() and _TUBE.fullmatch(name.encode()) is not None


def _error(line: bytes) -> Request:
    return Request("error", (line,))


def _no_argument(verb: str) -> Callable[[bytes], Request]:
    def parse(rest: bytes) -> Request:
        return Request(verb) if not rest else _error(BAD_FORMAT)

    return parse


def _tube(verb: str) -> Callable[[bytes], Request]:
    def parse(rest: bytes) -> Request:
        return Request(verb, (rest.decode(),)) if _TUBE.fullmatch(rest) else _error(BAD_FORMAT)

    return parse


def _number(verb: str, maximum: int) -> Callable[[bytes], Request]:
    def parse(rest: bytes) -> Request:
        match = _NUMBER.fullmatch(rest)
        if match is None or int(match[1]) > maximum:
            return _error(BAD_FORMAT)
        return Request(verb, (int(match[1]),))

    return parse


def _numbers(verb: str, pattern: re.Pattern[bytes]) -> Callable[[bytes], Request]:
    """Return a parser for a job id that is followed by 32-bit numbers."""

    def parse(rest: bytes) -> Request:
        match = pattern.fullmatch(rest)
        if match is None:
            return _error(BAD_FORMAT)
        id, *others = map(int, match.groups())
        if id > _U64 or max(others) > _U32:
            return _error(BAD_FORMAT)
        return Request(verb, (id, *others))

    return parse


def _kick(rest: bytes) -> Request:
    """Parse the number like beanstalkd, which calls strtoul and keeps the low 32 bits.

    strtoul accepts a sign and any leading white space, and ignores the rest of the line.
    """
    match = _LAX_NUMBER.match(rest)
    if match is None or int(match[2]) > _U64:
        return _error(BAD_FORMAT)
    value = -int(match[2]) if match[1] == b"-" else int(match[2])
    return Request("kick", (value & _U32,))


def _pause_tube(rest: bytes) -> Request:
    match = _PAUSE.fullmatch(rest)
    if match is None or not _TUBE.fullmatch(match[1]) or int(match[2]) > _U32:
        return _error(BAD_FORMAT)
    return Request("pause-tube", (match[1].decode(), int(match[2])))


def _auth(rest: bytes) -> Request:
    match = _AUTH.fullmatch(rest)
    return (
        Request("auth", (match[1].decode(), match[2].decode()))
        if match is not None
        else _error(BAD_FORMAT)
    )


#: Argument parsers by line prefix. The first matching prefix is used. If the prefix ends with a
#: space, the bare verb is an unknown command, as in beanstalkd.
_VERBS: dict[bytes, Callable[[bytes], Request]] = {
    b"peek ": _number("peek", _U64),
    b"peek-ready": _no_argument("peek-ready"),
    b"peek-delayed": _no_argument("peek-delayed"),
    b"peek-buried": _no_argument("peek-buried"),
    b"reserve-with-timeout ": _number("reserve-with-timeout", _MAX_TIMEOUT_S),
    b"reserve-job ": _number("reserve-job", _U64),
    b"reserve": _no_argument("reserve"),
    b"delete ": _number("delete", _U64),
    b"release ": _numbers("release", re.compile(rb" *([0-9]+) +([0-9]+) +([0-9]+)")),
    b"bury ": _numbers("bury", re.compile(rb" *([0-9]+) +([0-9]+)")),
    b"kick ": _kick,
    b"kick-job ": _number("kick-job", _U64),
    b"touch ": _number("touch", _U64),
    b"stats-job ": _number("stats-job", _U64),
    b"stats-tube ": _tube("stats-tube"),
    b"stats": _no_argument("stats"),
    b"use ": _tube("use"),
    b"watch ": _tube("watch"),
    b"ignore ": _tube("ignore"),
    b"list-tubes-watched": _no_argument("list-tubes-watched"),
    b"list-tube-used": _no_argument("list-tube-used"),
    b"list-tubes": _no_argument("list-tubes"),
    b"quit": lambda rest: Request("quit"),
    b"pause-tube": _pause_tube,
    b"auth ": _auth,
}
_VERB = re.compile(b"|".join(_VERBS))
#: A complete line that is short enough to need no length check.
_COMMON_LINE = re.compile(rb"(%b)([^\r\0]{0,%d})\r\n" % (_VERB.pattern, MAX_TUBE_NAME_BYTES))

#: Constructors of log commands by verb. They receive the session number and the arguments.
COMMANDS: dict[str, Callable[..., c.Command]] = {
    "put": lambda n, pri, delay_s, ttr_s, body: c.Put(n, pri, delay_s * 1000, ttr_s * 1000, body),
    "use": c.Use,
    "watch": c.Watch,
    "ignore": c.Ignore,
    "reserve": lambda n: c.Reserve(n, None),
    "reserve-with-timeout": lambda n, timeout_s: c.Reserve(n, timeout_s * 1000),
    "reserve-job": c.ReserveJob,
    "delete": c.Delete,
    "release": lambda n, id, pri, delay_s: c.Release(n, id, pri, delay_s * 1000),
    "bury": c.Bury,
    "touch": c.Touch,
    "kick": c.Kick,
    "kick-job": c.KickJob,
    "pause-tube": lambda n, tube, pause_s: c.PauseTube(n, tube, pause_s * 1000),
}


class LineParser:
    """Parser for one connection's commands.

    After `feed`, call `next_request` until it returns None. `max_job_size` can change at any time.
    """

    def __init__(self, max_job_size: int) -> None:
        self.max_job_size = max_job_size
        self._buffer = Buffer()
        self._put: Put | None = None  # the put whose body is being received
        self._skip = 0  # bytes left to skip in a rejected body
        self._after_skip: Request | None = None  # returned once the body is skipped
        self._discarding = False  # whether the rest of an overlong line is being skipped

    def feed(self, data: bytes) -> None:
        self._buffer.feed(data)

    @property
    def has_input(self) -> bool:
        """Whether the buffer contains bytes that have not been parsed."""
        return self._buffer.size > 0

    def next_request(self) -> Request | None:
        """Return the next complete request, or None."""
        if (
            self._put is None
            and not self._skip
            and self._after_skip is None
            and not self._discarding
        ):
            common = self._parse_common()
            if common is not None:
                return common
        while True:
            if self._skip:
                skipped = min(self._skip, self._buffer.size)
                self._buffer.skip(skipped)
                self._skip -= skipped
                if self._skip:
                    return None
            if self._after_skip is not None:
                request, self._after_skip = self._after_skip, None
                return request
            if self._put is not None:
                return self._body(self._put)
            line = self._line()
            if line is None:
                return None
            parsed = self._parse(line)
            if parsed is not None:
                return parsed

    def _parse_common(self) -> Request | None:
        """Parse a typical request that arrived in one chunk, or return None (fast path)."""
        buffer = self._buffer
        if match := buffer.match(_COMMON_PUT):
            pri, delay_s, ttr_s, size = map(int, match.groups())
            body = buffer.take_body(match, size, b"\r\n") if size <= self.max_job_size else None
            return Request("put", (pri, delay_s, ttr_s, body)) if body is not None else None
        if match := buffer.match(_COMMON_LINE):
            buffer.take(len(match[0]))
            return _VERBS[match[1]](match[2])
        return None

    def _line(self) -> bytes | None:
        """Return the next line without its CRLF, or None.

        An overlong line is replaced by a NUL, which `_parse` rejects.
        """
        if not self._discarding:
            end = self._buffer.find(b"\r\n", MAX_LINE_BYTES)
            if end >= 0:
                line = self._buffer.take(end)
                self._buffer.skip(2)
                return line
            if self._buffer.size < MAX_LINE_BYTES:
                return None
            self._discarding = True
        end = self._buffer.find(b"\r\n")
        if end < 0:
            self._buffer.skip(self._buffer.size - 1)  # the last byte may be the CR
            return None
        self._buffer.skip(end + 2)
        self._discarding = False
        return b"\0"

    def _parse(self, line: bytes) -> Request | None:
        if b"\0" in line:
            return _error(BAD_FORMAT)
        if line.startswith(b"put "):
            return self._parse_put(line)
        verb = _VERB.match(line)
        return _VERBS[verb[0]](line[verb.end() :]) if verb else _error(UNKNOWN_COMMAND)

    def _parse_put(self, line: bytes) -> Request | None:
        match = _PUT.match(line, len(b"put "))
        if match is None:
            return _error(BAD_FORMAT)
        pri, delay_s, ttr_s, size = map(int, match.groups())
        if max(pri, delay_s, ttr_s, size) > _U32:
            return _error(BAD_FORMAT)
        if size > self.max_job_size:
            self._skip = size + 2
            self._after_skip = Request("big-put", (JOB_TOO_BIG,))
            return None
        if match.end() != len(line):
            return _error(BAD_FORMAT)
        self._put = Put(pri, delay_s, ttr_s, size)
        return None

    def _body(self, put: Put) -> Request | None:
        if self._buffer.size < put.size + 2:
            return None
        self._put = None
        body = self._buffer.take(put.size)
        if self._buffer.take(2) != b"\r\n":
            return Request("open-put", (EXPECTED_CRLF,))
        return Request("put", (put.pri, put.delay_s, put.ttr_s, body))


_FIXED_REPLIES: dict[type, bytes] = {
    r.Buried: b"BURIED\r\n",
    r.NotIgnored: b"NOT_IGNORED\r\n",
    r.TimedOut: b"TIMED_OUT\r\n",
    r.DeadlineSoon: b"DEADLINE_SOON\r\n",
    r.Deleted: b"DELETED\r\n",
    r.NotFound: NOT_FOUND,
    r.Released: b"RELEASED\r\n",
    r.Touched: b"TOUCHED\r\n",
    r.Paused: b"PAUSED\r\n",
    r.JobTooBig: JOB_TOO_BIG,
    r.OutOfMemory: b"OUT_OF_MEMORY\r\n",
    r.TubeFull: b"OUT_OF_MEMORY\r\n",
    r.OverQuota: b"OUT_OF_MEMORY\r\n",
    r.NotAuthorized: NOT_AUTHORIZED,
    r.LoggedIn: AUTHORIZED,
}


def encode_reply(reply: r.Reply) -> bytes:
    """Encode a reply in beanstalkd's format."""
    if type(reply) is r.Inserted:
        return b"INSERTED %d\r\n" % reply.id
    if type(reply) is r.Reserved:
        return b"RESERVED %d %d\r\n%b\r\n" % (reply.id, len(reply.body), reply.body)
    fixed = _FIXED_REPLIES.get(type(reply))
    if fixed is not None:
        return fixed
    match reply:
        case r.Using(tube=tube):
            return b"USING %b\r\n" % tube.encode()
        case r.Watching(count=count):
            return b"WATCHING %d\r\n" % count
        case r.Kicked(count=kicked):
            return b"KICKED\r\n" if kicked is None else b"KICKED %d\r\n" % kicked
    raise AssertionError(f"cannot encode {reply!r} in the line protocol")


def encode_found(id: int, body: bytes) -> bytes:
    """Encode the reply to a peek."""
    return b"FOUND %d %d\r\n%b\r\n" % (id, len(body), body)


def encode_list(names: list[str]) -> bytes:
    """Encode an OK reply with a YAML list."""
    body = "---\n" + "".join(f"- {name}\n" for name in names)
    return b"OK %d\r\n%b\r\n" % (len(body), body.encode())


def encode_stats(pairs: list[tuple[str, int | str]]) -> bytes:
    """Encode an OK reply with a YAML dictionary."""
    body = "---\n" + "".join(f"{key}: {value}\n" for key, value in pairs)
    return b"OK %d\r\n%b\r\n" % (len(body.encode()), body.encode())
