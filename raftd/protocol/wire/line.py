"""Parser and encoder for the line protocol (the beanstalkd protocol).

The parser buffers received bytes until the caller requests the next command, so that the caller can
throttle a connection. Bodies of rejected jobs are skipped without being buffered.
"""

import re
from collections.abc import Callable
from operator import le
from typing import NamedTuple

import msgspec

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r
from raftd.protocol.wire.buffer import Buffer
from raftd.protocol.wire.tube_names import ENCODED_TUBE_NAME, MAX_TUBE_NAME_BYTES

#: Maximum length of a line including its CRLF, in bytes (beanstalkd's LINE_BUF_SIZE).
MAX_LINE_BYTES = 224

BAD_FORMAT = b"BAD_FORMAT\r\n"
UNKNOWN_COMMAND = b"UNKNOWN_COMMAND\r\n"
DRAINING = b"DRAINING\r\n"
NOT_FOUND = b"NOT_FOUND\r\n"
EXPECTED_CRLF = b"EXPECTED_CRLF\r\n"
JOB_TOO_BIG = b"JOB_TOO_BIG\r\n"
#: Extensions to beanstalkd: replies to unauthorized commands and to `auth`.
NOT_AUTHORIZED = b"NOT_AUTHORIZED\r\n"
AUTHORIZED = b"AUTHORIZED\r\n"

_U32 = 0xFFFF_FFFF
_U64 = 0xFFFF_FFFF_FFFF_FFFF
_MAX_TIMEOUT_S = 0x7FFF_FFFF
_LAX_NUMBER = re.compile(rb"[ \t\n\v\f\r]*[+-]?([0-9]+)")
_PAUSE = re.compile(rb" *(%b) +([0-9]+)" % ENCODED_TUBE_NAME.pattern)
_AUTH = re.compile(rb"([!-~]+) +([!-~]+)")
_PUT = re.compile(rb" *([0-9]+) +([0-9]+) +([0-9]+) +([0-9]+)")
#: The usual format of a put. Numbers of up to nine digits are always in range.
_COMMON_PUT = re.compile(rb"put ([0-9]{1,9}) ([0-9]{1,9}) ([0-9]{1,9}) ([0-9]{1,9})\r\n")
_PUT_AND_SIZE = re.compile(rb"(put [0-9]+ [0-9]+ [0-9]+ )([0-9]{1,9})\r\n")


class Request(msgspec.Struct, frozen=True, gc=False):
    """A verb and its arguments.

    The verbs "error", "big-put" and "open-put" denote invalid requests. Their only argument is the
    reply. "big-put" (the job is too large) and "open-put" (the body has no CRLF) count as puts in
    the statistics.
    """

    verb: str
    args: tuple[int | str | bytes, ...] = ()


class PutHeader(NamedTuple):
    """The arguments of a put whose body has not been received completely."""

    pri: int
    delay_s: int
    ttr_s: int
    size: int


def _error(line: bytes) -> Request:
    return Request("error", (line,))


#: Parses the text after a verb. Returns the arguments, or None if they are invalid.
_Parser = Callable[[bytes], tuple[int | str, ...] | None]


def _parse_tube(rest: bytes) -> tuple[str] | None:
    return (rest.decode(),) if ENCODED_TUBE_NAME.fullmatch(rest) else None


def _numbers(*maxima: int) -> _Parser:
    """Return a parser for space-separated numbers with the given upper bounds."""
    pattern = re.compile(b" *" + b" +".join([b"([0-9]+)"] * len(maxima)))

    def parse(rest: bytes) -> tuple[int, ...] | None:
        match = pattern.fullmatch(rest)
        if match is None:
            return None
        numbers = tuple(map(int, match.groups()))
        return numbers if all(map(le, numbers, maxima, strict=False)) else None

    return parse


def _number(maximum: int) -> _Parser:
    """Return a parser for a single number. It is faster than `_numbers`."""

    def parse(rest: bytes) -> tuple[int] | None:
        is_number = rest.lstrip(b" ").isdigit()
        return (number,) if is_number and (number := int(rest)) <= maximum else None

    return parse


def _parse_count(rest: bytes) -> tuple[int] | None:
    """Parse a kick count as beanstalkd does: with strtoul, keeping the low 32 bits.

    strtoul accepts a sign and any leading white space, and ignores the rest of the line.
    """
    match = _LAX_NUMBER.match(rest)
    return (int(match[0]) & _U32,) if match and int(match[1]) <= _U64 else None


def _parse_pause(rest: bytes) -> tuple[str, int] | None:
    match = _PAUSE.fullmatch(rest)
    return (match[1].decode(), int(match[2])) if match and int(match[2]) <= _U32 else None


def _parse_login(rest: bytes) -> tuple[str, str] | None:
    match = _AUTH.fullmatch(rest)
    return (match[1].decode(), match[2].decode()) if match else None


#: Parsers by the value of `Verb.arguments`.
_PARSERS: dict[str, _Parser] = {
    "": lambda rest: None if rest else (),
    "ID": _number(_U64),
    "ID PRI": _numbers(_U64, _U32),
    "ID PRI DELAY": _numbers(_U64, _U32, _U32),
    "SECONDS": _number(_MAX_TIMEOUT_S),
    "COUNT": _parse_count,
    "TUBE": _parse_tube,
    "TUBE SECONDS": _parse_pause,
    "USER TOKEN": _parse_login,
}


class Verb(NamedTuple):
    """The syntax and help text of a command.

    If the command changes the queue, `command` creates the log command from the session number and
    the arguments.
    """

    arguments: str
    summary: str
    command: Callable[..., c.Command] | None = None


VERBS = {
    "put": Verb(
        "PRI DELAY TTR BYTES",
        "put a job",
        lambda n, pri, delay_s, ttr_s, body: c.Put(n, pri, delay_s * 1000, ttr_s * 1000, body),
    ),
    "use": Verb("TUBE", "select the tube for put, kick and peek", c.Use),
    "watch": Verb("TUBE", "also reserve jobs from this tube", c.Watch),
    "ignore": Verb("TUBE", "stop reserving jobs from this tube", c.Ignore),
    "reserve": Verb("", "reserve a job; wait until one is ready", lambda n: c.Reserve(n, None)),
    "reserve-with-timeout": Verb(
        "SECONDS",
        "reserve a job; wait up to SECONDS",
        lambda n, timeout_s: c.Reserve(n, timeout_s * 1000),
    ),
    "reserve-job": Verb("ID", "reserve this job", c.ReserveJob),
    "delete": Verb("ID", "delete a job", c.Delete),
    "release": Verb(
        "ID PRI DELAY",
        "release a reserved job",
        lambda n, id, pri, delay_s: c.Release(n, id, pri, delay_s * 1000),
    ),
    "bury": Verb("ID PRI", "bury a reserved job", c.Bury),
    "touch": Verb("ID", "restart the time to run of a reserved job", c.Touch),
    "kick": Verb("COUNT", "make buried jobs ready, or delayed jobs if no job is buried", c.Kick),
    "kick-job": Verb("ID", "make this job ready", c.KickJob),
    "peek": Verb("ID", "show a job"),
    "peek-ready": Verb("", "show the next ready job"),
    "peek-delayed": Verb("", "show the next delayed job"),
    "peek-buried": Verb("", "show the next buried job"),
    "pause-tube": Verb(
        "TUBE SECONDS",
        "pause reservations from this tube for SECONDS",
        lambda n, tube, pause_s: c.PauseTube(n, tube, pause_s * 1000),
    ),
    "stats": Verb("", "show node statistics"),
    "stats-job": Verb("ID", "show job statistics"),
    "stats-tube": Verb("TUBE", "show tube statistics"),
    "list-tubes": Verb("", "list all tubes"),
    "list-tube-used": Verb("", "show the tube in use"),
    "list-tubes-watched": Verb("", "list the watched tubes"),
    "auth": Verb("USER TOKEN", "log in"),
    "quit": Verb("", "exit"),
}
COMMANDS = {name: verb.command for name, verb in VERBS.items() if verb.command}

#: Verbs and their parsers by line prefix. As in beanstalkd, a verb that takes arguments (other than
#: `pause-tube`) is recognized only if a space follows it, and `quit` ignores the rest of the line.
_VERBS: dict[bytes, tuple[str, _Parser]] = {
    **{
        name.encode() + (b" " if verb.arguments else b""): (name, _PARSERS[verb.arguments])
        for name, verb in VERBS.items()
        if name != "put"
    },
    b"pause-tube": ("pause-tube", _parse_pause),
    b"quit": ("quit", lambda rest: ()),
}
#: Matches the longest prefix.
_VERB = re.compile(b"|".join(sorted(_VERBS, reverse=True)))
#: A complete line that is short enough to need no length check.
_COMMON_LINE = re.compile(rb"(%b)([^\r\0]{0,%d})\r\n" % (_VERB.pattern, MAX_TUBE_NAME_BYTES))


def _parse_command(prefix: bytes, rest: bytes) -> Request:
    verb, parse = _VERBS[prefix]
    args = parse(rest)
    return _error(BAD_FORMAT) if args is None else Request(verb, args)


class LineParser:
    """Parser for one connection's commands.

    After `feed`, call `next_request` until it returns None. `max_job_size` can change at any time.
    """

    def __init__(self, max_job_size: int) -> None:
        self.max_job_size = max_job_size
        self._buffer = Buffer()
        self._put: PutHeader | None = None  # the put whose body is being received
        self._skip = 0  # bytes left to skip in a rejected body
        self._discarding = False  # whether the rest of an overlong line is being skipped

    def feed(self, data: bytes) -> None:
        self._buffer.feed(data)

    @property
    def has_input(self) -> bool:
        """Whether the buffer contains bytes that have not been parsed."""
        return self._buffer.size > 0

    def next_request(self) -> Request | None:
        """Return the next complete request, or None."""
        if self._put is None and not self._skip and not self._discarding:
            common = self._parse_common()
            if common is not None:
                return common
        while True:
            if self._skip:
                skipped = min(self._skip, self._buffer.size)
                self._buffer.skip(skipped)
                self._skip -= skipped
                return None if self._skip else Request("big-put", (JOB_TOO_BIG,))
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
            return _parse_command(match[1], match[2])
        return None

    def take_similar_puts(self, put: c.Put, max_puts: int) -> list[bytes]:
        """Remove the puts that follow `put` and differ only in their bodies. Return the bodies."""
        prefix = b"put %d %d %d " % (put.pri, put.delay_ms // 1000, put.ttr_ms // 1000)
        return self._buffer.take_bodies(_PUT_AND_SIZE, prefix, max_puts, self.max_job_size)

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
        return _parse_command(verb[0], line[verb.end() :]) if verb else _error(UNKNOWN_COMMAND)

    def _parse_put(self, line: bytes) -> Request | None:
        match = _PUT.match(line, len(b"put "))
        if match is None:
            return _error(BAD_FORMAT)
        pri, delay_s, ttr_s, size = map(int, match.groups())
        if max(pri, delay_s, ttr_s, size) > _U32:
            return _error(BAD_FORMAT)
        if size > self.max_job_size:
            self._skip = size + 2
            return None
        if match.end() != len(line):
            return _error(BAD_FORMAT)
        self._put = PutHeader(pri, delay_s, ttr_s, size)
        return None

    def _body(self, put: PutHeader) -> Request | None:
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
    r.ReserveTimedOut: b"TIMED_OUT\r\n",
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
        case r.UnchangedJobs(jobs=unchanged):
            return NOT_FOUND if unchanged else b"DONE\r\n"
    raise AssertionError(f"cannot encode {reply!r} in the line protocol")


def encode_bulk_reply(reply: r.Reply, count: int) -> bytes:
    """Encode the replies to the `count` puts of a `BulkPut`."""
    if type(reply) is r.InsertedMany:
        return b"INSERTED %d\r\n" * count % tuple(range(reply.first, reply.first + count))
    return b"".join(map(encode_reply, r.split_bulk_reply(reply, count)))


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
