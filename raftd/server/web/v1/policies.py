"""Tube policies and dead letter replay (`docs/applications/policies.md`)."""

from collections.abc import Container
from datetime import datetime
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field

from raftd.common.limits import MAX_COUNTED_JOBS, MAX_POLICIES, MAX_REPLAY_JOBS, MAX_SEARCH_LENGTH
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import PolicyChange
from raftd.protocol.wire.policy_document import (
    PolicyDocument,
    TubePolicy,
    to_policy,
    to_tube_policy,
)
from raftd.protocol.wire.tube_names import TubeName
from raftd.server.jobs.handlers import replay
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.tube import Tube
from raftd.server.listeners.auth.read_permissions import (
    estimate_scan_units,
    hide_unreadable_dead_letter,
    hide_unreadable_origin,
    keep_hidden_dead_letter,
    read_declaration,
)
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.routing import BadRequest, RequiredPermission, RoutedRequest, route
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.base import OPERATION_PROBLEMS, Page, QueueApi, Version

#: The end of the year 9999.
_MAX_TIME_MS = 253_402_300_799_000

_Timestamp = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]


class _DeadQuery(s.Input):
    error: Annotated[str, Meta(max_length=MAX_SEARCH_LENGTH)] = ""
    origin: TubeName | None = None
    from_: _Timestamp | None = field(default=None, name="from")
    before: _Timestamp | None = None
    up_to: s.NonNegative = 0
    after: s.NonNegative = 0


class _PolicyQuery(Version):
    """The expected current version, or 0 if the policy must not exist yet. With `override`, the
    declaration of the tube's task stays stored, so that a starting worker keeps the change."""

    override: bool = False


class _Filters(s.Input):
    """A selection of the dead letters and buried jobs of a tube. `error`: a substring of the last
    error. `origin`: the source tube. `from`, `before`: when the job died or was buried. `up_to`:
    the maximum id."""

    error: Annotated[str, Meta(max_length=MAX_SEARCH_LENGTH)] = ""
    origin: TubeName | None = None
    from_: Annotated[datetime, Meta(tz=True)] | None = field(default=None, name="from")
    before: Annotated[datetime, Meta(tz=True)] | None = None
    up_to: s.NonNegative = 0


class Replay(_Filters):
    """A request to replay a batch of dead letters and buried jobs with ids greater than `after`.

    The action `move` moves each selected job to the tube `to`, or to its source tube by default.
    `kick` kicks the selected jobs that are buried. `delete` deletes all selected jobs. With `ids`,
    only these jobs can be selected.
    """

    action: Literal["move", "kick", "delete"] = "move"
    to: TubeName | None = None
    after: s.NonNegative = 0
    ids: (
        Annotated[tuple[s.JobId, ...], Meta(min_length=1, max_length=MAX_REPLAY_JOBS)] | UnsetType
    ) = UNSET


class Clear(s.Input):
    """A request to delete a batch of jobs in `state` with ids greater than `after`."""

    state: Literal["ready", "delayed", "buried"]
    after: s.NonNegative = 0


class PolicyList(Struct):
    """Policies, sorted by tube. `more`: more results exist; pass the last tube as `after`."""

    policies: list[TubePolicy]
    more: bool


class DeadCount(Struct):
    """The number of selected jobs, and how many of them are `buried`.

    `before` and `up_to` exclude later jobs from the selection; pass them to a replay. `more`: the
    count is not complete; repeat the request with `before`, `up_to` and `after`, and sum the
    counts.
    """

    count: int
    buried: int
    before: str
    up_to: int
    after: int
    more: bool


class Replayed(Struct):
    """The result of one step. `skipped`: the number of selected jobs that could not be moved,
    because the target tube is full or the job has no source tube. `more`: the replay is not
    complete; repeat the request with this `after`."""

    done: int
    skipped: int
    after: int
    more: bool


def _policy_view(machine: StateMachine, tube: Tube, readable: Container[str]) -> TubePolicy:
    """Return the policy of `tube`, without a dead letter tube that is not in `readable`."""
    assert tube.policy is not None
    policy = hide_unreadable_dead_letter(tube.policy, readable)
    declaration = read_declaration(machine, tube.name, readable)
    return to_tube_policy(tube.name, tube.version, policy, declaration)


class PolicyApi(QueueApi):
    @route("GET", "/v1/policies")
    async def _list_policies(self, request: RoutedRequest, page: Page) -> PolicyList:
        """List policies, sorted by tube."""

        def query(machine: StateMachine, now_ms: int) -> PolicyList:
            known, readable = machine.policies.tubes, request.permissions.readable
            names, more = page.select(name for name in known if name in readable)
            return PolicyList(
                [_policy_view(machine, known[name], readable) for name in names], more
            )

        return await self._read(
            request,
            query,
            lambda machine: estimate_scan_units(machine, len(machine.policies.tubes)),
        )

    @route("GET", "/v1/tubes/{tube}/policy", RequiredPermission.READ, problems=("no-policy",))
    async def _show_policy(self, request: RoutedRequest, tube: str) -> TubePolicy:
        """Show a tube's policy."""

        def query(machine: StateMachine, now_ms: int) -> TubePolicy:
            if tube not in machine.policies.tubes:
                raise Rejected("no-policy")
            return _policy_view(machine, machine.policies.tubes[tube], request.permissions.readable)

        return await self._read(request, query)

    @route(
        "PUT",
        "/v1/tubes/{tube}/policy",
        problems=("bad-policy", "policy-changed", *OPERATION_PROBLEMS),
    )
    async def _set_policy(
        self, request: RoutedRequest, tube: str, options: _PolicyQuery, body: PolicyDocument
    ) -> TubePolicy:
        """Set or replace a tube's policy."""
        try:
            policy = to_policy(body)
        except ValueError as error:
            raise Rejected("bad-policy", str(error)) from None
        change = PolicyChange(tube, policy, options.expected, is_override=options.override)
        version = await self._change_policy(request, change)
        declaration = read_declaration(self._node.machine, tube, request.permissions.readable)
        return to_tube_policy(tube, version, policy, declaration)

    @route("DELETE", "/v1/tubes/{tube}/policy", problems=("policy-changed", *OPERATION_PROBLEMS))
    async def _unset_policy(self, request: RoutedRequest, tube: str, version: Version) -> None:
        """Remove a tube's policy."""
        await self._change_policy(request, PolicyChange(tube, None, version.expected))

    async def _change_policy(self, request: RoutedRequest, change: PolicyChange) -> int:
        """Set or remove the policy. Return its version. Raises Rejected."""
        change = keep_hidden_dead_letter(request.permissions, change)
        match await self._perform(request, operations.SetPolicies([change])):
            case r.PoliciesSet(version=version):
                return version
            case r.PolicyRefused(reason="conflict", version=version):
                detail = (
                    f"The current version is {version}." if version else "The tube has no policy."
                )
                raise Rejected("policy-changed", detail)
            case r.PolicyRefused(reason="circle"):
                raise Rejected(
                    "bad-policy",
                    "dead_letter: the dead letter tubes form a cycle, or their chain is too long",
                )
        raise Rejected("bad-policy", f"cannot create policy: limit of {MAX_POLICIES:,} reached")

    @route("GET", "/v1/tubes/{tube}/dead", RequiredPermission.READ)
    async def _count_dead(
        self, request: RoutedRequest, tube: str, filters: _DeadQuery
    ) -> DeadCount:
        """Count dead letters and buried jobs."""
        selection = _selection(tube, filters)

        def query(machine: StateMachine, now_ms: int) -> DeadCount:
            # Exclude jobs that die or are buried later. Their timestamps are at least the current
            # log time.
            before = min(selection.before_ms or now_ms, max(1, machine.now_ms))
            limited = msgspec.structs.replace(
                selection, before_ms=before, up_to=selection.up_to or max(1, machine.last_id)
            )
            end = s.format_time(limited.before_ms), limited.up_to
            if selection.origin and not request.permissions.can_read(selection.origin):
                return DeadCount(0, 0, *end, 0, False)
            found = replay.count(machine, limited, filters.after, MAX_COUNTED_JOBS)
            return DeadCount(found.done, found.skipped, *end, found.after, not found.is_done)

        return await self._read(
            request, query, lambda machine: min(len(machine.jobs), MAX_COUNTED_JOBS)
        )

    @route("POST", "/v1/tubes/{tube}/replay", body_is_optional=True, problems=OPERATION_PROBLEMS)
    async def _replay(self, request: RoutedRequest, tube: str, body: Replay) -> Replayed:
        """Move, kick or delete one batch of dead letters and buried jobs."""
        selection = _selection(tube, body)
        operation = operations.Replay(
            selection, body.action, body.to or "", body.after, body.ids or ()
        )
        reply = await self._perform(request, hide_unreadable_origin(request.permissions, operation))
        return Replayed(reply.done, reply.skipped, reply.after, not reply.is_done)

    @route("POST", "/v1/tubes/{tube}/clear", problems=OPERATION_PROBLEMS)
    async def _clear(self, request: RoutedRequest, tube: str, body: Clear) -> Replayed:
        """Delete one batch of a tube's jobs in a given state."""
        operation = operations.Clear(tube, body.state, after=body.after)
        reply = await self._perform(request, operation)
        return Replayed(reply.done, reply.skipped, reply.after, not reply.is_done)


def _selection(tube: str, filters: _DeadQuery | Replay) -> operations.Selection:
    return operations.Selection(
        tube,
        filters.error,
        filters.origin or "",
        _to_time_ms(filters.from_, "from"),
        _to_time_ms(filters.before, "before"),
        filters.up_to,
    )


def _to_time_ms(given: str | datetime | None, name: str) -> int:
    """Convert a timestamp to log time, clamped to the valid range. Return 0 for None. Raises
    BadRequest."""
    if given is None:
        return 0
    try:
        date = msgspec.convert(given, Annotated[datetime, Meta(tz=True)])
    except msgspec.ValidationError as error:
        raise BadRequest(f"{name}: {error}") from None
    return min(max(1, s.ms(date.timestamp())), _MAX_TIME_MS)
