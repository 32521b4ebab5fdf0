"""Check that the recorded calls of clients are consistent with the committed log.

Each reply carries the index at which its request was applied, so the checker only needs to replay
the log through the model once and compare the replies. The calls can come from the simulator or
from a real cluster, where the clients' session numbers are unknown.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from raftd.lab.sim.model import sessions
from raftd.lab.sim.model.queue import (
    ATTACH,
    ATTACH_AS,
    BATCH,
    BULK_PUT,
    CLOSE_SESSION,
    DETACH,
    INSERTED,
    INSERTED_MANY,
    JOB_TOO_BIG,
    LEAVE,
    LIVENESS,
    NOT_FOUND,
    OUT_OF_MEMORY,
    PERFORM,
    PUT,
    PUT_MANY,
    RELEASE_SESSIONS,
    REPLIES,
    RESERVE,
    RESERVE_JOB,
    RESERVED,
    SESSION_REQUEST,
    SET_ASIDE,
    TIMED_OUT,
    TOUCH,
    Model,
)
from raftd.protocol.schema import operations as o

#: Valid replies to requests that were not applied (index 0). Reply 41 rejects an invalid client
#: protocol request.
_REJECTIONS = (OUT_OF_MEMORY, JOB_TOO_BIG, 41)
#: Commands that are not line protocol requests.
_CONNECTION_COMMANDS = (
    CLOSE_SESSION,
    LEAVE,
    ATTACH,
    ATTACH_AS,
    DETACH,
    LIVENESS,
    SESSION_REQUEST,
    RELEASE_SESSIONS,
    SET_ASIDE,
)

#: Whether a node has repeated the reserve, for each (node, token) of a job that it has withheld.
Withheld = Mapping[tuple[int, int], bool]

#: Maximum fraction of unanswered calls in a conclusive check.
MAX_UNKNOWN = 0.2


class HandBack(NamedTuple):
    """The replacement of a subscription, by which a client hands back its prefetched jobs."""

    #: The request id of the replaced subscription.
    former_id: int
    #: The tokens of the jobs that the client had started or finished, and therefore keeps.
    kept_tokens: frozenset[int]


class RecordedCall(msgspec.Struct):
    """A client request and its reply.

    | kind | `command` | other fields |
    |---|---|---|
    | line command | as in the log, without the session: [tag, …] | |
    | read | name and arguments: ["peek", id] | `clock_ms`: log time |
    | request in a client session | [SESSION_REQUEST, token, id] | `operation` |

    In a client session, `reply` is [REQUEST_REPLY, id, reply]. Each job that a subscription pushes
    is a separate call.

    `sent_at` and `replied_at` can use any time unit. If no reply arrived, `replied_at` is None and
    the outcome is unknown. A reply with `index` 0 means that the request was not applied. Calls on
    the same `connection` are ordered. `session_key` is (node, session number), if known. `check`
    sets `session` to (node, incarnation, session number) if the log identifies it.
    """

    command: list[Any]
    sent_at: float
    session_key: tuple[int, int] | None = None
    replied_at: float | None = None
    index: int = 0
    reply: Any = None
    connection: int | None = None
    session: tuple[int, int, int] | None = None
    clock_ms: int = 0
    operation: list[Any] | None = None
    #: Whether the client has half-closed the connection, so that a reserve no longer waits.
    stopped_waiting: bool = False
    #: Set for a subscription that replaces another.
    hand_back: HandBack | None = None

    @property
    def is_read(self) -> bool:
        return isinstance(self.command[0], str)

    @property
    def is_session_request(self) -> bool:
        return bool(self.command[0] == SESSION_REQUEST)


class LogEntry(msgspec.Struct, frozen=True):
    """A committed entry. `data` is empty if the entry only advances log time."""

    index: int
    time_ms: int
    data: bytes


class CallsVerdict(msgspec.Struct):
    """The problems found in the calls. `unknown` is the number of unanswered calls."""

    problems: list[str]
    calls: int = 0
    unknown: int = 0

    @property
    def is_conclusive(self) -> bool:
        return self.calls > 0 and self.unknown <= MAX_UNKNOWN * self.calls


def _key(value: Any) -> bytes:
    return msgspec.msgpack.encode(value)


def _command_key(command: list[Any]) -> bytes:
    """Encode a command without trailing empty fields, which gateways may omit for older nodes."""
    if command[0] == PERFORM:
        command = [*command[:-1], _to_required_fields(command[-1])]
    while command[-1] in (0, [], "", b""):
        command = command[:-1]
    return _key(command)


def check(
    entries: Sequence[LogEntry],
    calls: Iterable[RecordedCall],
    model: Model | None = None,
    withheld: Withheld | None = None,
) -> CallsVerdict:
    """Find replies and applied commands that are lost, unrequested, out of order or wrong.

    `model` is required if the entry budgets differ from the defaults, or the cluster is aged.
    """
    calls = list(calls)
    verdict = CallsVerdict([], len(calls), sum(call.replied_at is None for call in calls))
    problems = verdict.problems
    model = model or Model()
    problems += [
        f"lost: the log has entry {entry.index} at position {position}"
        for position, entry in enumerate(entries, model.index + 1)
        if entry.index != position
    ][:1]
    acknowledged = _check_order(calls, problems)
    replies_by_index, commands = _replay(
        model,
        entries,
        [call for call in calls if call.is_read and call.replied_at is not None],
        problems,
        withheld or {},
        _HandBackCheck(calls, withheld or {}, problems),
    )
    _check_requests(model, calls, problems)
    _match_sessions(commands, calls, problems)
    # Match calls with a known session first, so that no other call takes their replies.
    for call in sorted(calls, key=lambda call: call.session_key is None and call.session is None):
        if call.replied_at is not None and not call.is_read:
            _match_reply(call, replies_by_index, problems)
    _match_commands(
        commands, [call for call in calls if not call.is_session_request], acknowledged, problems
    )
    return verdict


def _check_requests(model: Model, calls: list[RecordedCall], problems: list[str]) -> None:
    """Check that every applied session operation was requested, and was applied only once.

    This includes sessions that expired and were recreated.
    """
    requests = {
        (call.command[1], call.command[2]): call.operation
        for call in calls
        if call.is_session_request
    }
    applied: set[tuple[bytes, int]] = set()
    for token, id, operation in model.applied_requests:
        if (token, id) in applied:
            problems.append(f"duplicate: request {id} of session {token.hex()} was applied twice")
        applied.add((token, id))
        if _to_required_fields(requests.get((token, id))) != _to_required_fields(operation):
            problems.append(
                f"phantom: request {id} of session {token.hex()} was applied as {operation}, "
                f"not {requests.get((token, id))}"
            )


#: The command that replaces any reserve on a half-closed connection.
_RESERVE_WITHOUT_WAIT = ([RESERVE, 0],)


class _ModelReply(NamedTuple):
    """A reply from the model."""

    session_key: tuple[int, int]
    command: bytes
    reply: bytes


def _match_reply(
    call: RecordedCall, replies_by_index: dict[int, list[_ModelReply]], problems: list[str]
) -> None:
    if not call.index:
        if (call.reply[2] if call.is_session_request else call.reply)[0] not in _REJECTIONS:
            problems.append(
                f"refused: {call.command} was not applied, but received reply {call.reply}"
            )
        return
    replies = replies_by_index[call.index]
    session_key = (
        (call.session[0], call.session[2]) if call.session is not None else call.session_key
    )
    expected = {
        (_command_key(command), _key(call.reply))
        for command in (
            call.command,
            *_RESERVE_WITHOUT_WAIT[: call.stopped_waiting and call.command[0] == RESERVE],
        )
    }
    for position, model_reply in enumerate(replies):
        if (model_reply.command, model_reply.reply) in expected and session_key in (
            None,
            model_reply.session_key,
        ):
            del replies[position]  # so that no other call matches it
            return
    problems.append(
        f"lost: {call.command} received reply {call.reply} at entry {call.index}, "
        "but this entry has no such reply"
    )


class _Command(NamedTuple):
    """A command that was applied. `session` is (node, incarnation, number)."""

    entry: int
    session: tuple[int, int, int]
    command: list[Any]

    @property
    def session_key(self) -> tuple[int, int]:
        return self.session[0], self.session[2]


def _split_command(command: list[Any]) -> list[list[Any]]:
    """Return the requests of a client that a command contains."""
    if command[0] != BULK_PUT:
        return [command]
    return [[PUT, *command[1:-1], body, ""] for body in command[-1]]


def _split_reply(command: list[Any], reply: list[Any]) -> list[list[Any]]:
    """Return the reply to each request that a command contains."""
    if command[0] != BULK_PUT:
        return [reply]
    if reply[0] == INSERTED_MANY:
        return [[INSERTED, reply[1] + offset] for offset in range(reply[2])]
    return list(reply[1]) if reply[0] == REPLIES else [reply] * len(command[-1])


def _find_tokens(reply: list[Any]) -> list[int]:
    """Return the tokens of the jobs in the reply to a reserve."""
    if reply[0] == sessions.REQUEST_REPLY:
        return _find_tokens(reply[2])
    if reply[0] == sessions.JOBS:
        return [job[1] for job in reply[1]]
    return [reply[3]] if reply[0] == RESERVED else []


def _withhold(command: list[Any], reply: list[Any], tokens: list[int]) -> list[Any]:
    """Return the reply that a client receives if the jobs with these tokens are withheld."""
    if reply[0] == sessions.REQUEST_REPLY:
        return [*reply[:2], _withhold(command, reply[2], tokens)]
    if reply[0] == sessions.JOBS:
        return [sessions.JOBS, [job for job in reply[1] if job[1] not in tokens]]
    return [NOT_FOUND if command[0] == RESERVE_JOB else TIMED_OUT]


#: The release of unchanged jobs, without its list of jobs. It does not end a cleanup.
_HAND_BACK = sessions.RELEASE, 0, None, False, None, True


class _HandBackCheck:
    """Check that a client releases its prefetched jobs before it receives others (I57).

    The model defines the effect of a release without a delay or a new priority.
    """

    def __init__(self, calls: list[RecordedCall], withheld: Withheld, problems: list[str]) -> None:
        self._problems = problems
        self._withheld_tokens = {token for _, token in withheld}
        #: The keys of these tables are the token of a session and the id of a subscription.
        self._by_new = {
            (call.command[1], call.command[2]): call.hand_back for call in calls if call.hand_back
        }
        self._by_former = {
            (session, hand_back.former_id): hand_back
            for (session, _), hand_back in self._by_new.items()
        }
        self._pushed: dict[tuple[bytes, int], set[tuple[int, int]]] = defaultdict(set)
        #: By session, the (id, token) of each job that must be released.
        self._owed: dict[bytes, set[tuple[int, int]]] = defaultdict(set)
        self._checked_requests = 0

    def entry_applied(self, model: Model, replies: list[list[Any]]) -> None:
        if not self._by_new:
            return
        served = []
        for command, reply in zip(model.reply_commands, replies, strict=True):
            if command[0] == SESSION_REQUEST and reply[2][0] == sessions.PUSHED:
                id, token, *_ = reply[2][2]
                self._pushed[command[1], command[2]].add((id, token))
                served.append((command[1], command[2]))
        for session, _, operation in model.applied_requests[self._checked_requests :]:
            self._request_applied(session, *operation)
        self._checked_requests = len(model.applied_requests)
        # A client that has lost the right to work receives no list of the jobs in transit.
        for key in served if not model.users else ():
            if (hand_back := self._by_new.get(key)) is not None:
                owed = self._owed[key[0]] & self._pushed[key[0], hand_back.former_id]
                self._problems += [
                    f"I57: entry {model.index} delivers a job before job {job['id']} is handed back"
                    for job in model.in_state("reserved")
                    if (job["id"], job["token"]) in owed
                ]

    def _request_applied(self, session: bytes, tag: int, *args: Any) -> None:
        owed = self._owed[session]
        if tag == sessions.CANCEL and (hand_back := self._by_former.get((session, args[0]))):
            exempt = hand_back.kept_tokens | self._withheld_tokens
            owed.update(job for job in self._pushed[session, args[0]] if job[1] not in exempt)
        elif tag in (sessions.RELEASE, sessions.FAIL, sessions.BURY, sessions.DEAD_LETTER):
            jobs = owed.intersection(map(tuple, args[0]))
            if jobs and (tag, *args[1:]) != _HAND_BACK[: len(args)]:
                self._problems.append(f"I57: jobs are handed back with operation {[tag, *args]}")
            owed -= jobs


def _replay(
    model: Model,
    entries: Sequence[LogEntry],
    reads: list[RecordedCall],
    problems: list[str],
    withheld: Withheld,
    hand_backs: _HandBackCheck,
) -> tuple[dict[int, list[_ModelReply]], list[_Command]]:
    """Replay the log through the model and verify the results of `reads`.

    Return the replies by index, and the applied line protocol commands.
    """
    replies_by_index: dict[int, list[_ModelReply]] = defaultdict(list)
    commands: list[_Command] = []
    # The reserves whose repetition has not been applied, and has not been answered, by session.
    repeated: dict[tuple[int, int, int], list[Any]] = {}
    requested: dict[tuple[int, int, int], list[Any]] = {}
    reads = sorted(reads, key=lambda call: call.index, reverse=True)
    for entry in entries:
        while reads and reads[-1].index < entry.index:
            _check_read(model, reads.pop(), problems)
        batches_before = len(model.batches)
        model_replies = model.apply_entry(entry.time_ms, entry.data)
        hand_backs.entry_applied(model, [reply for _, _, reply in model_replies])
        if len(model.batches) > batches_before:
            tag, node, incarnation, _, batch = msgspec.msgpack.decode(entry.data)
            assert tag == BATCH
            for verb, session, *args in batch:
                if verb in _CONNECTION_COMMANDS or (verb == TOUCH and args[0] == 0):
                    continue
                key = (node, incarnation, session)
                commands += [
                    _Command(entry.index, key, repeated.get(key) or single)
                    for single in _split_command([verb, *args])
                ]
                if key in repeated:
                    requested[key] = repeated.pop(key)
        for (node, session, reply), command in zip(
            model_replies, model.reply_commands, strict=True
        ):
            key = (node, model.gateways[node][0], session)
            command = requested.pop(key, command)
            variants = [reply]
            if lost := [token for token in _find_tokens(reply) if (node, token) in withheld]:
                variants.append(_withhold(command, reply, lost))
                if any(withheld[node, token] for token in lost):
                    # The node's repetition takes the place of the client's command.
                    # An earlier command of the entry can be equal to it.
                    last = max(at for at, found in enumerate(commands) if found.session == key)
                    repeated[key] = commands.pop(last).command
            replies_by_index[entry.index] += [
                _ModelReply((node, session), _command_key(single), _key(single_reply))
                for variant in variants
                for single, single_reply in zip(
                    _split_command(command), _split_reply(command, variant), strict=True
                )
            ]
    while reads and reads[-1].index <= model.index:
        _check_read(model, reads.pop(), problems)
    problems += [
        f"lost: {read.command} received a reply at entry {read.index}, which does not exist"
        for read in reads
    ]
    return replies_by_index, commands


def _match_sessions(
    commands: list[_Command], calls: list[RecordedCall], problems: list[str]
) -> None:
    """Identify each connection's session from a put that is unique to that connection.

    The session's commands must be a prefix of the connection's requests.
    """
    requests: dict[int, list[RecordedCall]] = defaultdict(list)
    for call in calls:
        if (
            call.connection is not None
            and not call.is_read
            and call.command[:2] != [TOUCH, 0]  # in the log, it looks like a gateway's own command
            and (call.replied_at is None or call.index)
        ):
            requests[call.connection].append(call)
    puts: dict[bytes, set[int]] = defaultdict(set)
    for connection, connection_calls in requests.items():
        for call in connection_calls:
            if call.command[0] == PUT:
                puts[_command_key(call.command)].add(connection)
    commands_by_session: dict[tuple[int, int, int], list[_Command]] = defaultdict(list)
    for command in commands:
        commands_by_session[command.session].append(command)
    for session_commands in commands_by_session.values():
        known = [
            puts[_command_key(command.command)]
            for command in session_commands
            if command.command[0] == PUT
        ]
        connections = next((found for found in known if len(found) == 1), set())
        for connection in connections:
            for call in requests[connection]:
                call.session = session_commands[0].session
            _check_session_order(session_commands, requests[connection], problems)


def _check_session_order(
    commands: list[_Command], requests: list[RecordedCall], problems: list[str]
) -> None:
    """Check that a session's commands were applied in the order in which they were sent."""
    calls = iter(requests)
    for command in commands:
        for call in calls:
            without_waiting = (
                command.command in _RESERVE_WITHOUT_WAIT
                and call.command[0] == RESERVE
                and (call.stopped_waiting or call.replied_at is None)
            )
            if _command_key(command.command) == _command_key(call.command) or without_waiting:
                break
            # An unanswered put may have been rejected.
            if call.command[0] not in (PUT, PUT_MANY) or call.replied_at is not None:
                problems.append(
                    f"order: entry {command.entry} contains {command.command}, "
                    f"but the next request on its connection was {call.command}"
                )
                return
        else:
            problems.append(
                f"order: entry {command.entry} contains {command.command}, "
                "but its connection sent no further request"
            )
            return


def _check_read(model: Model, read: RecordedCall, problems: list[str]) -> None:
    expected = model.read(read.command, read.session_key, read.clock_ms)
    if expected != read.reply:
        problems.append(
            f"read: {read.command} at entry {read.index} returned {read.reply!r}, not {expected!r}"
        )


def _check_order(calls: list[RecordedCall], problems: list[str]) -> dict[int, int]:
    """Check that each request was applied after all entries acknowledged before it was sent.

    A read may share the index of the latest such entry. Return the highest acknowledged index at
    the time of each call, keyed by `id(call)`.
    """
    events: list[tuple[float, int, RecordedCall]] = []
    for call in calls:
        events.append((call.sent_at, 0, call))
        if call.replied_at is not None and call.index:
            events.append((call.replied_at, 1, call))
    # On a tie, sort the request first: it may have been sent before the reply arrived.
    events.sort(key=lambda event: event[:2])
    max_index = 0
    acknowledged: dict[int, int] = {}
    for _, is_answered, call in events:
        if not is_answered:
            acknowledged[id(call)] = max_index
            continue
        min_index = acknowledged[id(call)] + (0 if call.is_read else 1)
        if call.index < min_index:
            problems.append(
                f"order: {call.command} was applied at entry {call.index}, "
                f"but must be at {min_index} or later"
            )
        max_index = max(max_index, call.index)
    return acknowledged


def _can_wait(command: list[Any]) -> bool:
    """Return whether a command is a blocking reserve."""
    if command[0] == PERFORM and command[1][0] == sessions.RESERVE:
        return bool(command[1][3] != 0)
    return bool(command[0] == RESERVE and command[1] != 0)


class _UnmatchedCalls:
    """Calls with identical commands that have not yet been matched to the log."""

    def __init__(self) -> None:
        self.answered: deque[RecordedCall] = deque()  # ordered by index
        self.unknown: list[RecordedCall] = []

    def take_answered(
        self, command: _Command, is_known: bool, acknowledged: dict[int, int]
    ) -> bool:
        """Remove an answered call that matches `command`. Return whether one was found.

        Only a blocking reserve can receive its reply from a later entry.
        """
        while self.answered and self.answered[0].index < command.entry:
            self.answered.popleft()
        can_wait = _can_wait(command.command)
        return self._take(
            self.answered, None if can_wait else command.entry, command, is_known, acknowledged
        )

    def take_unanswered(
        self, command: _Command, is_known: bool, acknowledged: dict[int, int]
    ) -> bool:
        """Remove an unanswered call that matches `command`. Return whether one was found."""
        return self._take(self.unknown, None, command, is_known, acknowledged)

    @staticmethod
    def _take(
        calls: deque[RecordedCall] | list[RecordedCall],
        last_index: int | None,
        command: _Command,
        is_known: bool,
        acknowledged: dict[int, int],
    ) -> bool:
        """Remove the first eligible call from `calls`. Return whether one was found.

        Calls from the command's session are preferred. Calls whose session is unknown are
        considered only if the command's connection has not been identified (`is_known` is false).
        """
        owners: list[tuple[object, object]] = (
            [(command.session, None)] if is_known else [(None, command.session_key), (None, None)]
        )
        for owner in owners:
            for position, call in enumerate(calls):
                if last_index is not None and call.index > last_index:
                    break
                known = (call.session, None if call.session is not None else call.session_key)
                if known == owner and acknowledged[id(call)] < command.entry:
                    del calls[position]
                    return True
        return False


def _match_commands(
    commands: list[_Command],
    calls: list[RecordedCall],
    acknowledged: dict[int, int],
    problems: list[str],
) -> None:
    """Check that each applied command belongs to an earlier call that was not rejected."""
    requests: dict[bytes, _UnmatchedCalls] = defaultdict(_UnmatchedCalls)
    without_waiting = _UnmatchedCalls()
    for call in sorted(calls, key=lambda call: call.index):
        if call.is_read:
            continue
        if call.replied_at is None:
            requests[_command_key(call.command)].unknown.append(call)
            if call.command[0] == RESERVE and call.command[1] != 0:
                # The gateway sets the timeout to 0 after a half-close (docs/reference/protocol.md).
                without_waiting.unknown.append(call)
        elif call.index:
            requests[_command_key(call.command)].answered.append(call)
            if call.stopped_waiting and call.command[0] == RESERVE:
                without_waiting.answered.append(call)
    known = {call.session for call in calls}
    for command in commands:
        is_known = command.session in known
        candidates = [
            requests[_command_key(command.command)],
            *([without_waiting] if command.command in _RESERVE_WITHOUT_WAIT else []),
        ]
        # Match answered calls first, because unanswered calls may not have been applied.
        found = any(
            calls.take_answered(command, is_known, acknowledged) for calls in candidates
        ) or any(calls.take_unanswered(command, is_known, acknowledged) for calls in candidates)
        if not found:
            problems.append(
                f"phantom: entry {command.entry} contains {command.command}, "
                "which no client requested"
            )


#: The length that level 12 knows, by the tag of an operation that has an optional field after it.
_FIELDS_OF_LEVEL_12 = {
    kind.__struct_config__.tag: 1 + kind.__struct_fields__.index(name)
    for kind, name in (
        (o.Put, "is_key_chosen"),
        (o.Delete, "unsent"),
        (o.DeleteAndPut, "unsent"),
        (o.StartJobs, "stop_ms"),
        (o.Release, "is_unfinished"),
        (o.Fail, "until"),
        (o.Checkpoint, "traits"),
        (o.Signal, "traits"),
    )
}


def _to_required_fields(operation: list[Any] | None) -> Any:
    """Remove the fields that a gateway can omit, because older clusters do not get them."""
    if operation and operation[0] == sessions.SET_POLICIES:
        changes = [
            [tube, policy and policy[:24], version] for tube, policy, version, *_ in operation[1]
        ]
        operation = [operation[0], changes]  # without `exact_rate` and declarations
    counts: dict[Any, int] = {
        sessions.SUBSCRIBE: 4,
        sessions.RESERVE: 4,
    }
    counts |= _FIELDS_OF_LEVEL_12
    return _without_unused_fields(operation and operation[: counts.get(operation[0])])


def _without_unused_fields(value: Any) -> Any:
    """Remove empty fields from the end of each struct. Gateways omit them for older nodes."""
    if not isinstance(value, list):
        return value
    fields = [_without_unused_fields(field) for field in value]
    while fields and not fields[-1]:
        fields.pop()
    return fields
