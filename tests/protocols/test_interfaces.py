"""Each field of each operation has a counterpart in HTTP and on the command line, or a reason.

The Python client sends operations, so each change that it can make is listed here. The options of
a put are also compared with the Python client, typed tasks and the Node.js client.
"""

import inspect
import re
from typing import Any, NamedTuple, get_args, get_type_hints

import pytest
from msgspec import Struct

from raftd.cli.main import main
from raftd.client import AsyncClient
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy, PolicyChange, TaskDeclaration
from raftd.server.listeners.context import ServerContext
from raftd.server.web.http.routing import Route
from raftd.tasks.task import UsingOptions
from tests.packages.server.node.harness import started
from tests.packages.server.web.calls import router_of
from tests.support.paths import ROOT


class Absent(NamedTuple):
    """The reason why an interface has no counterpart."""

    reason: str


#: The name of a route's handler or of a command, optionally followed by ":" and a parameter.
Counterpart = str | Absent

_DERIVED = Absent("computed from the other fields")
_STEPS = Absent("the command repeats the steps until all jobs are processed")
_NO_SESSION = Absent("requires a client session, and an HTTP request has none")
_AUTOMATIC = Absent("the client sends it automatically")
_WORKERS_ONLY = (Absent("the caller encodes its own result, and learns if it is rejected"),) * 2
_FRAMEWORKS = Absent("only the result backends of the frameworks use it")
_BROKERS = (Absent("only the brokers of the frameworks report attempts"),) * 2
_DECLARED = (Absent("only the declarations of tasks use it"),) * 2
_TASKS = Absent("only the steps of a task use it")
_POLLS = Absent("HTTP clients use long polls instead")

#: The counterparts of each field: in HTTP, and on the command line.
COUNTERPARTS: dict[type, dict[str, tuple[Counterpart, Counterpart]]] = {
    o.StoreResultRecord: dict.fromkeys(
        o.StoreResultRecord.__struct_fields__, (_FRAMEWORKS, _FRAMEWORKS)
    ),
    o.CloseParents: {"jobs": ("close:id", "parent close:id")},
    o.DeleteAndPut: {
        "job": ("finish:token", "delete:token"),
        "puts": ("finish:put", "delete:put"),
        "result": ("finish:result", "delete:result"),
        "read_signals": ("finish:read_signals", _TASKS),
        "unsent": _WORKERS_ONLY,
    },
    o.Reserve: {
        "tubes": ("reserve:tubes", "reserve:tubes"),
        "count": ("reserve:count", Absent("standard output is the body of one job")),
        "timeout_ms": ("reserve:timeout_s", "reserve:wait"),
        "takes_turns": ("reserve:takes_turns", "work:burst"),
        "worker_name": ("reserve:worker", Absent("a client session has the name of its client")),
    },
    o.Subscribe: {
        "tubes": (_POLLS, "work:tubes"),
        "credit": (_POLLS, "work:prefetch"),
        "concurrency": (_POLLS, "work:concurrency"),
        "reports_start": (_POLLS, _AUTOMATIC),
        "takes_turns": (_POLLS, _AUTOMATIC),
    },
    o.Flow: dict.fromkeys(
        ("subscription", "received", "credit", "concurrency"), (_POLLS, _AUTOMATIC)
    ),
    o.StopReserving: {"ask": (Absent("closing the connection cancels a reserve"), _AUTOMATIC)},
    o.End: {"keeps_jobs": (_NO_SESSION, "reserve")},
    o.EndWorker: {"worker": ("end_worker:worker", "workers:end")},
    o.Delete: {
        "jobs": ("delete:token", "delete:token"),
        "result": ("delete:result", "delete:result"),
        "results": (Absent("only workers combine their deletes"),) * 2,
        "reports": _BROKERS,
        "read_signals": (_TASKS, _TASKS),
        "unsent": _WORKERS_ONLY,
    },
    o.ReportAttempt: dict.fromkeys(o.ReportAttempt.__struct_fields__, _BROKERS),
    o.AttemptReport: dict.fromkeys(o.AttemptReport.__struct_fields__, _BROKERS),
    o.Release: {
        "jobs": ("release:token", "release:token"),
        "delay_ms": ("release:delay_s", "release:delay"),
        "pri": ("release:priority", "release:priority"),
        "is_snooze": (Absent("a release with a delay is a snooze"),) * 2,
        "until": ("release:until", _TASKS),
        "is_unfinished": ("release:is_unfinished", _TASKS),
    },
    o.Wakeup: {name: (f"release:{name}", _TASKS) for name in o.Wakeup.__struct_fields__},
    o.Checkpoint: {
        "job": ("add_checkpoint:token", _TASKS),
        "name": ("add_checkpoint:name", _TASKS),
        "body": ("add_checkpoint:json", _TASKS),
        "child": ("add_checkpoint:child", _TASKS),
        "resets_attempts": ("add_checkpoint:resets_attempts", _TASKS),
        "run_ms": ("add_checkpoint:run_s", _TASKS),
        "is_imported": (Absent("only `raftd import` writes to a buried job"),) * 2,
        "is_kept": ("add_checkpoint:is_kept", _TASKS),
        "traits": (Absent("only the typed tasks of Python have them"),) * 2,
    },
    o.Signal: {
        "id": ("signal:id", "signal:id"),
        "name": ("signal:name", "signal:name"),
        "body": ("signal:json", "signal:value"),
        "repeats": ("signal:repeats", "signal:repeats"),
        "key": ("signal:key", "signal:key"),
        "replaces": ("signal:replace", "signal:number"),
        "traits": (Absent("only the typed tasks of Python have them"),) * 2,
    },
    o.Fail: {
        "jobs": ("fail:token", "work"),
        "delay_ms": ("fail:delay_s", "work:retry_delay"),
        "error": ("fail:error", "work"),
        "traceback": ("fail:traceback", "work"),
        "unless_backoff": ("fail:unless_backoff", "work:retry_delay"),
        "default_backoff": ("fail:delay_s", "work:retry_delay"),
        "lacks_room": ("fail:lacks_room", _TASKS),
        "until": ("fail:until", _TASKS),
    },
    o.DeadLetter: {
        "jobs": ("dead_letter:token", "dead-letter:token"),
        "error": ("dead_letter:error", "dead-letter:error"),
        "traceback": ("dead_letter:traceback", "work"),
    },
    o.Bury: {
        "jobs": ("bury:token", "bury:token"),
        "pri": ("bury:priority", "bury:priority"),
        "error": ("bury:error", "bury:error"),
        "traceback": ("bury:traceback", "work"),
    },
    o.Touch: {"jobs": ("touch:token", "work")},
    o.CancelJobs: {"jobs": ("cancel_many:ids", "cancel:ids")},
    o.StartJobs: dict.fromkeys(("jobs", "stop_ms"), (_POLLS, _AUTOMATIC)),
    o.ReportProgress: {
        "jobs": ("report_progress:token", "work"),
        "fraction": ("report_progress:fraction", "work"),
        "text": ("report_progress:text", "work"),
    },
    o.Kick: {
        "tube": ("kick:tube", "kick:tube"),
        "count": ("kick:count", "kick:count"),
        "state": ("kick:state", "kick:buried"),
    },
    o.KickJobs: {"jobs": ("kick_job:id", "kick:ids")},
    o.Pause: {
        "tube": ("pause:tube", "tube pause:tube"),
        "pause_ms": ("pause:seconds", "tube pause:seconds"),
    },
    o.Declare: {
        "tube": ("declare:tube", "tube declare:tube"),
        "temporary": (_NO_SESSION, Absent("the tube would expire right after the command exits")),
    },
    o.Undeclare: {"tube": ("undeclare:tube", "tube undeclare:tube")},
    o.SetPolicies: {"changes": ("set_policy", "tube apply")},
    PolicyChange: {
        "tube": ("set_policy:tube", "tube set:tube"),
        "policy": ("set_policy", "tube set:fields"),
        "version": ("set_policy:version", "tube set:version"),
        "declaration": _DECLARED,
        "is_override": (_DECLARED[0], "tube set:update"),
    },
    o.Replay: {
        "which": ("replay", "tube replay"),
        "action": ("replay:action", "tube replay:delete"),
        "to": ("replay:to", "tube replay:to"),
        "after": ("replay:after", _STEPS),
        "ids": ("replay:ids", "replay:id"),
    },
    o.Selection: {
        "tube": ("replay:tube", "tube replay:tube"),
        "error": ("replay:error", "tube replay:error"),
        "origin": ("replay:origin", "tube replay:origin"),
        "from_ms": ("replay:from", "tube replay:newer"),
        "before_ms": ("replay:before", "tube replay:older"),
        "up_to": ("replay:up_to", Absent("the command takes it from its count of the jobs")),
    },
    o.Clear: {
        "tube": ("clear:tube", "tube clear:tube"),
        "state": ("clear:state", "tube clear:state"),
        "up_to": (Absent("the Python client does not offer it either"),) * 2,
        "after": ("clear:after", _STEPS),
    },
    o.Erase: {
        "tubes": ("erase:tube", "jobs:tube"),
        "headers": ("erase:headers", "jobs:headers"),
        "ids": ("erase:ids", Absent("the command takes them from its search")),
        "after": ("erase:after", _STEPS),
        "is_dry_run": ("erase:dry_run", "jobs:dry_run"),
    },
    o.SetSchedule: {
        "name": ("set_schedule:name", "schedule add:name"),
        "plan": ("set_schedule", "schedule add"),
        "version": ("set_schedule:version", "schedule add:version"),
    },
    o.Plan: {
        "tube": ("set_schedule:tube", "schedule add:tube"),
        "job": ("set_schedule:body", "schedule add:body"),
        "cron": ("set_schedule:cron", "schedule add:cron"),
        "zone": ("set_schedule:zone", "schedule add:zone"),
        "every_ms": ("set_schedule:every_s", "schedule add:every"),
        "at_ms": ("set_schedule:at", "schedule add:at"),
        "puts_missed": ("set_schedule:catch_up", "schedule add:catch_up"),
        "skips_overlap": ("set_schedule:overlap", "schedule add:overlap"),
        "takes_default_pri": ("set_schedule:priority", "schedule add:priority"),
        "takes_default_ttr": ("set_schedule:ttr_s", "schedule add:ttr"),
        "headers": ("set_schedule:headers", "schedule add:header"),
        "time_limit_ms": ("set_schedule:time_limit_s", "schedule add:time_limit"),
        "declared": _DECLARED,
    },
    o.PauseSchedule: {
        "name": ("pause_schedule:name", "schedule pause:name"),
        "is_paused": ("pause_schedule:paused", "schedule resume"),
    },
    o.RunSchedule: {"name": ("run_schedule:name", "schedule run:name")},
}

INTERFACES = ("Python", "tasks", "HTTP", "command", "Node.js")
_ONE_TUBE = Absent("a job has the arguments of one task, and therefore belongs in one tube")

# fmt: off
#: The counterparts of each option of a put, in the order of `INTERFACES`. In Node.js, the part
#: before the colon is an interface in `puts.ts`.
PUT_OPTIONS: dict[str, tuple[Counterpart, ...]] = {
    "NewJob.pri": (
        "put:priority", "using:priority", "put:priority", "put:priority", "JobOptions:priority"),
    "NewJob.delay_ms": (
        "put:delay", "using:delay", "put:delay_s", "put:delay", "JobOptions:delayMs"),
    "NewJob.delay_ms as a time": (
        "put:run_at", "using:run_at", "put:run_at", "put:run_at", "JobOptions:runAt"),
    "NewJob.ttr_ms": (
        "put:ttr", "using:ttr", "put:ttr_s", "put:ttr", "JobOptions:ttrMs"),
    "Put.key": (
        "put:key", "using:key", "put:Idempotency-Key", "put:key", "PutManyOptions:idempotencyKey"),
    "Put.unique": (
        "put_unique:unique", "using:unique", "put:unique", "put:unique", "PutOptions:unique"),
    "Put.ttl_ms": (
        "put:ttl", "using:ttl", "put:ttl_s", "put:ttl", "JobOptions:ttlMs"),
    "Put.copy_to": (
        "put:copy_to", _ONE_TUBE, "put:copy_to", "put:copy_to", "PutManyOptions:copyTo"),
    "Put.only_existing": (
        "put:only_existing", _ONE_TUBE, "put:only_existing", "put:only_existing",
        "PutManyOptions:onlyExisting"),
    "Put.headers": (
        "put:headers", "using:headers", "put:headers", "put:header", "JobOptions:headers"),
    "Put.time_limit_ms": (
        "put:time_limit", "using:time_limit", "put:time_limit_s", "put:time_limit",
        "JobOptions:timeLimitMs"),
    "Put.group": (
        "put:group", "using:group", "put:group", "put:group", "JobOptions:group"),
    "Put.parent": (
        "put:parent", "using:parent", "put:parent", "put:parent", "JobOptions:parent"),
    "Put.open_ms": (
        "open_parent:timeout", "using:open_for", "put:open_s", "parent open:close_within",
        "ParentOptions:closeWithinMs"),
    "Unique.key": (
        "put_unique:unique", "using:unique", "put:key", "put:unique", "UniqueOptions:key"),
    "Unique.until_reserved": (
        "put_unique:until", "using:until", "put:until", "put:until", "UniqueOptions:until"),
    "Unique.is_lasting": (
        "put_unique:until", "using:until", "put:until", "put:until", "UniqueOptions:until"),
    "Unique.for_ms": (
        "put_unique:unique_for", "using:unique_for", "put:for_s", "put:unique_for",
        "UniqueOptions:forMs"),
    "Unique.replaces": (
        "put_unique:replace", "using:replace", "put:replace", "put:replace",
        "UniqueOptions:replace"),
    "Unique.max_delay_ms": (
        "put_unique:max_delay", "using:max_delay", "put:max_delay_s", "put:max_delay",
        "UniqueOptions:maxDelayMs"),
}
# fmt: on

#: The fields of a put that are not options in any interface.
NOT_OPTIONS: dict[str, Absent] = {
    **dict.fromkeys(("Put.tube", "Put.jobs", "NewJob.body"), Absent("every put requires it")),
    **dict.fromkeys(
        ("Put.fingerprint", "Put.takes_default_pri", "Put.takes_default_ttr"), _DERIVED
    ),
    **dict.fromkeys(
        ("Put.is_follow_up", "Put.running_job"),
        Absent("a client that runs a job sets it; HTTP workers put successors with the delete"),
    ),
    **dict.fromkeys(("Put.is_pinned", "Put.link_keys"), _FRAMEWORKS),
    "Put.traits": Absent("it is a part of the body that `Task.encode` returns"),
    "Put.is_key_chosen": Absent("each interface sets it for the keys of an application"),
    "Put.is_buried": Absent("only `raftd import` puts buried jobs"),
    "Put.may_overfill": Absent("only the brokers of the frameworks overfill a tube"),
    "Put.is_retry": Absent("only the frameworks retry a task as a new job"),
}


def find_structs(annotation: Any) -> set[type[Struct]]:
    """Return all structs in a type annotation, including nested structs."""
    if isinstance(annotation, type) and issubclass(annotation, Struct):
        return {annotation}.union(*map(find_structs, get_type_hints(annotation).values()))
    return set().union(*map(find_structs, get_args(annotation)))


def find_route_parameters(route: Route) -> set[str]:
    structs = find_structs(route.query) | find_structs(route.body)
    names = {name for kind in structs for name in kind.__struct_encode_fields__}
    names |= {part.strip("{}") for part in route.path.split("/") if part.startswith("{")}
    return names | {"Idempotency-Key"} if route.key else names


def find_command_parameters(name: str) -> set[str]:
    """Return the names of a command's arguments and options."""
    command: Any = main
    for word in name.split():
        command = command.commands[word]
    return {
        name.lstrip("-").replace("-", "_")
        for parameter in command.params
        for name in (parameter.name, *parameter.opts)
    }


def find_node_options(interface: str) -> set[str]:
    """Return the members of a TypeScript interface that the checks at run time also accept."""
    source = (ROOT / "clients/node/src/puts.ts").read_text()
    members = re.search(rf"^export interface {interface} .*?^}}", source, re.M | re.S)[0]
    lists = re.findall(r"(?:^const [A-Z_]+ = |checkOptions\(options, )\[([^\]]*)\]", source, re.M)
    accepted = re.findall(r'"(\w+)"', "".join(lists))
    return set(re.findall(r"^  (\w+)\??:", members, re.M)) & set(accepted)


@pytest.fixture(scope="module")
def finders():
    """Return a function for each interface that lists the parameters of a method or the like."""
    cluster = started(1)
    router = router_of(cluster[1], cluster.scheduler, ServerContext())
    routes = {route.name: route for route in router.routes}
    return {
        "Python": lambda name: set(inspect.signature(getattr(AsyncClient, name)).parameters),
        "tasks": lambda name: UsingOptions.__optional_keys__,
        "HTTP": lambda name: find_route_parameters(routes[name]),
        "command": find_command_parameters,
        "Node.js": find_node_options,
    }


def is_missing(counterpart: Counterpart, find_parameters) -> bool:
    if isinstance(counterpart, Absent):
        return False
    name, _, parameter = counterpart.partition(":")
    return parameter not in find_parameters(name) | {""}


def test_every_field_of_every_operation_is_listed():
    # All interfaces read policies with `PolicyDocument`, so their fields cannot differ.
    structs = find_structs(o.Operation) - {Policy, TaskDeclaration} - find_structs(o.Put)
    missing = [
        f"{kind.__name__}.{name}"
        for kind in structs
        for name in set(kind.__struct_fields__) ^ set(COUNTERPARTS.get(kind, ()))
    ]
    assert not missing, "add the counterparts, or the reasons for their absence, to COUNTERPARTS"
    assert structs == COUNTERPARTS.keys()


def test_listed_counterparts_exist(finders):
    missing = [
        counterpart
        for fields in COUNTERPARTS.values()
        for counterparts in fields.values()
        for interface, counterpart in zip(("HTTP", "command"), counterparts, strict=True)
        if is_missing(counterpart, finders[interface])
    ]
    assert not missing


def test_every_interface_has_every_option_of_a_put(finders):
    fields = {
        f"{kind.__name__}.{name}" for kind in find_structs(o.Put) for name in kind.__struct_fields__
    }
    listed = {option.split()[0] for option in PUT_OPTIONS} | NOT_OPTIONS.keys()
    assert fields == listed, "list each field of a put in PUT_OPTIONS or in NOT_OPTIONS"
    missing = [
        f"{interface} lacks {counterpart} for {option}"
        for option, counterparts in PUT_OPTIONS.items()
        for interface, counterpart in zip(INTERFACES, counterparts, strict=True)
        if is_missing(counterpart, finders[interface])
    ]
    assert not missing, "add the option, or state the reason for its absence"
