"""Convert the state machine and the model to a common format for comparison.

The state machine's counters must match those computed from the model's jobs (I24).
"""

from collections import Counter
from typing import Any

import msgspec

from raftd.lab.sim.model import budgets, dependencies, groups, policies
from raftd.lab.sim.model.queue import Model
from raftd.lab.sim.model.sessions import unfinished
from raftd.lab.sim.model.tubes import tube_sets
from raftd.protocol.schema.levels import ADMISSION_LEVEL, BUDGETS_LEVEL
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.session import ConnectionSession, TubeSet
from raftd.server.jobs.model.tube import Tube, Waiter
from raftd.server.jobs.tracking.job_details import AttemptState
from raftd.server.jobs.workflows.journals import Journal
from raftd.server.jobs.workflows.turns import find_next

_STATES = ("ready", "delayed", "reserved", "buried")
_JOB_COUNTERS = ("reserves", "timeouts", "releases", "buries", "kicks")
_DETAILS = ("headers", "time_limit", "traceback", "failures")
_ATTEMPT = ("started", "fails_at", "stop time", "progress", "lacks room", "worker")
_URGENT_PRI = 1024
_WAIT_FIELDS = (
    "request_id",
    "tubes",
    "credit",
    "subscription",
    "suspended",
    "until",
    "pushed",
    "unconfirmed",
    "concurrency",
    "recent_timeouts",
    "reports_start",
    "takes_turns",
)

Description = dict[Any, Any]


def describe_machine(machine: StateMachine) -> list[Description]:
    """Return the jobs, tubes, sessions, gateways, global values and client sessions."""
    workflows = machine.workflows
    jobs = {
        job.id: {
            "tube": job.tube.name,
            "pri": job.pri,
            "ttr": job.ttr_ms,
            "body": job.body,
            "state": job.state.name.lower(),
            "deadline": job.deadline_ms
            if job.state in (JobState.DELAYED, JobState.RESERVED)
            else None,
            "buried since": job.buried_ms if job.state is JobState.BURIED else None,
            "holder": job.activity.holder
            if job.state is JobState.RESERVED and _has_holder(machine, job)
            else None,
            "token": job.token,
            "counts": [getattr(job.activity, name) for name in _JOB_COUNTERS],
            "retry since": job.activity.retry_since_ms,
            "policy record": list(msgspec.structs.astuple(machine.policy_record(job))),
            "attempts": machine.attempts(job),
            "user": machine.access.holders.get(job.id, ""),
            "details": msgspec.msgpack.encode(machine.tracking.find_details(job.id)),
            "traits": machine.tracking.traits.get(job.id) or b"",
            "attempt": _describe_attempt(machine, job) if job.state is JobState.RESERVED else None,
            "group, parent, replacement": [
                workflows.find_group_name(job.id),
                workflows.parent_ids.get(job.id) or 0,
                workflows.replacements.get(job.id, 0),
            ],
            "former parent": workflows.former_parent_ids.get(job.id) or 0,
            "depth": workflows.depths.get(job.id) or 0,
            "checkpoints, awaits, suspended": _describe_journal(machine, job),
            "race": (race := workflows.races.get(job.id)) and [*race.others, {*race.child_ids}],
            "cleanup": {None: "", True: "children", False: "due"}[workflows.cleanups.get(job.id)],
            "handled": job.id in workflows.handled,
            "place": list(workflows.favored.get(job.id) or ()),
        }
        for job in machine.jobs.values()
    }
    tubes = {
        tube.name: {
            "counts": [
                len(tube.ready),
                len(tube.delayed),
                tube.reserved,
                len(tube.buried),
                tube.urgent,
                tube.jobs,
            ],
            "buried": [id for _, id in tube.buried],
            "waiting": [waiter.id for waiter in tube.waiters],
            "paused until": tube.pause_until_ms or None,
            "kept by pause": machine.kept_by_pause.get(tube.name),
            "bytes": tube.bytes,
            "policy": [tube.version, tube.bucket_full_us, tube.limited_until_ms or None, tube.base]
            if tube.policy is not None
            else None,
            "declaration": (found := machine.policies.declarations.get(tube.name)) and found.digest,
            "put, deleted": [tube.total_jobs, tube.cmd_delete],
            "using, watching": [tube.using, tube.watchers],
            "groups": _describe_groups(tube),
            "turn, yields": [
                *(tube.turn, tube.yield_until_ms, tube.yield_pri, tube.owes_turn),
                *(tube.next_retry_pri, (tube.retry_turn, tube.retry_pri)),
            ],
            "gives way, waits for": [tube.gives_way_until_ms, tube.waits_for],
            "next": (job := find_next(machine, tube, machine.now_ms)) and job.id,
        }
        for tube in machine.tubes.values()
    }
    sessions = {
        session.key: {
            "login": session.login and list(msgspec.structs.astuple(session.login)),
            "used": session.used.name,
            "watched": list(session.watched),
            "waits until": (session.wait_until_ms or None) if session.waiting else "not waiting",
            "reserved jobs": [id for _, id in session.reserved],
            "nearest deadline": session.first_deadline_ms(machine.jobs),
        }
        for row in machine.gateways.values()
        for session in row.sessions.values()
    }
    gateways = {
        row.node: [row.incarnation, row.is_open, row.seq] for row in machine.gateways.values()
    }
    clients = {
        session.number: {
            "token, epoch, name": [session.token, session.epoch, session.name],
            "connection, deadline, last request": [
                session.attached_to,
                session.until_ms or None,
                session.last_id,
            ],
            "login": session.login and list(msgspec.structs.astuple(session.login)),
            "owner": session.owner,
            "silent, patience": [session.is_silent, session.patience_ms],
            "delivered": session.delivered_token,
            "absent": session.absent_since_ms,
            "declared": set(session.declared),
            "answers": sorted(session.replies),
            "unconfirmed_reserves": {id: list(jobs) for id, jobs in session.late_replies.items()},
            "reserved jobs": [id for _, id in session.reserved],
            "waits": [
                [
                    *(
                        wait.request_id,
                        [tube.name for tube in wait.tubes],
                        wait.credit,
                        wait.is_subscription,
                        wait.is_suspended,
                    ),
                    *(wait.until_ms or None, wait.pushed, list(wait.unconfirmed)),
                    *(
                        wait.concurrency,
                        session.recent_timeouts.get(wait.request_id, 0),
                        wait.reports_start,
                        wait.takes_turns,
                        list(wait.unfinished),
                    ),
                ]
                for _, wait in sorted(session.waits.items())
            ],
        }
        for session in machine.clients.sessions.values()
    }
    counts = machine.counts
    global_values = {
        "disk space is low, level": [machine.is_disk_space_low, machine.level],
        "memory is low": machine.is_memory_low,
        "space": list(msgspec.structs.astuple(machine.space)),
        # Below this level, the usage has no effect and is not restored from a snapshot.
        "usage": machine.level >= ADMISSION_LEVEL
        and list(msgspec.structs.astuple(machine.usage)[:3]),
        "evicted": list(machine.kept.evicted.values()),
        "values": {
            value.id: [value.key.decode(), *value.keeping]
            for values in machine.result_records.by_tube.values()
            for value in values.values()
        },
        "kept data": machine.level >= BUDGETS_LEVEL
        and [
            {owner: [held.size_bytes, held.large_bytes] for owner, held in pool.holdings.items()}
            for pool in machine.kept.pools
        ],
        "dropped results": {id: row.lacked for id, row in workflows.parents.items() if row.lacked},
        "temporary": {tube.name for tube in machine.tubes.values() if tube.is_temporary},
        "topics": list(machine.declarations.items()),
        "directories": machine.directories,
        "keys": [
            (key, used.first, used.jobs)
            for key, used in machine.keys.used.items()
            if machine.keys.find(key, machine.now_ms)
        ],
        "last id": machine.last_id,
        "last token": machine.last_token,
        "total jobs, timeouts": [machine.total_jobs, machine.job_timeouts],
        "counts": [
            counts.ready + counts.blocked,
            counts.delayed,
            counts.reserved,
            counts.buried,
            counts.urgent,
        ],
        "blocked": counts.blocked,
        "tubes with waiters and ready jobs": [
            tube.name
            for tube in machine.tubes.values()
            if any(_must_be_served(machine, waiter) for waiter in tube.waiters)
            and find_next(machine, tube, machine.now_ms)
            and not machine.is_limited(tube)
        ],
        "watches": machine.watches - machine.clients.set_tubes,
        "tube sets": {
            number: [
                [tube.name for tube in tube_set.tubes],
                {tube.name for tube in tube_set.changed},
                {tube.name: rank for tube, rank in tube_set.ranks.items()},
                [wait.id for wait in tube_set.waiters],
            ]
            for number, tube_set in machine.clients.tube_sets.items()
        },
        "unsettled sets": list(machine.clients.unsettled_sets),
        "undispatched": list(machine.undispatched),
        "unreachable": {
            node: [row.since_ms, list(row.skipped)] for node, row in machine.unreachable.items()
        },
        "closing": [
            [session.id, session.used.name, list(session.watched), list(session.reserved)]
            if isinstance(session, ConnectionSession) and session.watched
            else [session.key, "default", [], list(session.reserved)]
            for session in machine.closing
        ],
        "times to live": dict(machine.policies.ttls),
        "own expiries": dict(machine.policies.own_expiries),
        "errors": dict(machine.clients.errors),
        "prefetched": machine.clients.prefetched,
        "detaching": list(machine.clients.detaching),
        "policies": [list(machine.policies.tubes), machine.policies.last_version],
        "schedules": [
            [
                *(schedule.name, schedule.version, msgspec.msgpack.encode(schedule.plan)),
                *(
                    schedule.is_paused,
                    schedule.next_ms,
                    schedule.last_ms,
                    schedule.last_job,
                    schedule.put,
                    schedule.skipped,
                ),
            ]
            for schedule in machine.schedules.by_name.values()
        ],
        "completed schedules": [
            (name, record.version) for name, record in machine.schedules.completed.items()
        ],
        "finished": {
            id: tuple(job)
            for id, job in machine.policies.finished.jobs.items()
            if machine.policies.finished.find(id, machine.now_ms)
        },
        "result extras": {
            id: (extras.steps or {}, extras.is_lasting)
            for id, extras in machine.policies.finished.extras.items()
            if machine.policies.finished.find(id, machine.now_ms)
        },
        "lasting keys": {
            id: (row.tube, row.key, row.until_ms)
            for id, row in machine.policies.lasting.by_id.items()
        },
        "history": {
            id: msgspec.msgpack.encode(msgspec.structs.astuple(record)[:-1])
            for id, record in machine.policies.history.by_id.items()
        },
        "unique keys": sorted((key, job.id) for key, job in machine.policies.unique.items()),
        "dead": {tube.name: tube.dead for tube in machine.tubes.values() if tube.dead},
        "total dead": machine.policies.dead,
        "dead and buried": (
            {tube.name: tube.dead_buried for tube in machine.tubes.values() if tube.dead_buried},
            machine.policies.dead_buried,
        ),
        "died, expired, dropped": [
            machine.policies.died,
            machine.policies.expired,
            machine.policies.dropped,
        ],
        "timers": list(machine.timers),
        "cancelled": machine.tracking.cancelled,
        "parents": {
            id: [parent.children.tolist(), *msgspec.structs.astuple(parent.describe())]
            for id, parent in workflows.parents.items()
        },
        "details without a job": {
            *machine.tracking.details,
            *workflows.members,
            *workflows.parent_ids,
            *workflows.former_parent_ids,
            *workflows.depths,
            *workflows.journals,
            *workflows.races,
            *workflows.cleanups,
            *workflows.handled,
            *workflows.favored,
            *workflows.replacements,
        }
        - jobs.keys(),
        "endings": {
            id: (tube, "done" if ending == "retained" else ending)
            for table in (machine.tracking.endings.inherited, *machine.tracking.endings.shards)
            for id, (tube, ending) in table.items()
            if ending != "evicted"
        },
        "lost results of children": {
            id: parent.result_loss for id, parent in workflows.parents.items() if parent.result_loss
        },
    }
    return [jobs, tubes, sessions, gateways, global_values, clients]


def _describe_groups(tube: Tube) -> list[Any] | None:
    if tube.groups is None:
        return None
    rows = [
        [
            name,
            group.turn,
            (group.retry_turn, group.retry_pri),
            list(msgspec.structs.astuple(group.rules)),
            group.held_by,
            [id for _, id in group.line],
        ]
        for name, group in tube.groups.by_name.items()
    ]
    return [tube.blocked, tube.groups.turn, rows]


def _describe_model_groups(model: Model, tube: str) -> list[Any] | None:
    if tube not in model.groups:
        return None
    rows = [
        [
            name,
            group["turn"],
            group.get("retries", (0, 0)),
            group["rules"],
            _to_id(groups.find_holder(model, tube, name)),
            list(map(_to_id, groups.find_line(model, tube, name))),
        ]
        for name, group in model.groups[tube]["by name"].items()
    ]
    return [groups.count_blocked(model, tube), model.groups[tube]["turn"], rows]


def _to_id(job: dict[str, Any] | None) -> int:
    return job["id"] if job is not None else 0


def _describe_attempt(machine: StateMachine, job: Job) -> list[Any]:
    attempt = machine.tracking.attempts.get(job.id) or AttemptState(job.deadline_ms - job.ttr_ms)
    progress = None if attempt.progress is None else [attempt.progress, attempt.progress_text]
    lacks_room = job.id in machine.tracking.without_room
    times_ms = attempt.started_ms, attempt.limit_ms, attempt.stop_ms
    return [*times_ms, progress, lacks_room, attempt.worker_name]


def _describe_journal(machine: StateMachine, job: Job) -> list[Any]:
    journals = machine.workflows.journals
    journal = journals.get(job.id) or Journal()
    rows = [(name, *msgspec.structs.astuple(row)) for name, row in journal.checkpoints.items()]
    return [rows, journal.awaits, bool(journals.find_awaited(job))]


def _has_holder(machine: StateMachine, job: Job) -> bool:
    """Return whether the reservation is held by a session rather than by its token alone."""
    session = machine.holder(job)
    return session is not None and session.holds(job)


def _count_dead_buried(model: Model) -> tuple[dict[str, int], int]:
    """Return the number of dead jobs that are buried, by tube and in total."""
    jobs = [job for job in model.jobs.values() if job["dead_reason"] and job["state"] == "buried"]
    return dict(Counter(job["tube"] for job in jobs)), len(jobs)


def describe_model(model: Model) -> list[Description]:
    """Describe the model in the same format as `describe_machine`."""
    jobs = {
        id: {
            **{key: job[key] for key in ("tube", "pri", "ttr", "body", "state", "token")},
            "retry since": job["retry since"],
            "deadline": job["deadline"] if job["state"] in ("delayed", "reserved") else None,
            "buried since": job["buried since"] if job["state"] == "buried" else None,
            "holder": job["holder"] if job["state"] == "reserved" else None,
            "counts": [job[name] for name in _JOB_COUNTERS],
            "policy record": policies.policy_record(job),
            "attempts": policies.attempts(job),
            "user": job["user"] if job["state"] == "reserved" else "",
            "details": msgspec.msgpack.encode([job[name] for name in _DETAILS]),
            "traits": job["traits"],
            "attempt": [job[name] for name in _ATTEMPT] if job["state"] == "reserved" else None,
            "group, parent, replacement": [job["group"], job["parent"], job["replacement"]],
            "former parent": job["former parent"],
            "depth": job["depth"],
            "checkpoints, awaits, suspended": [
                [(name, *checkpoint) for name, checkpoint in job["checkpoints"].items()],
                job["awaits"],
                job["suspended"] and job["state"] == "delayed",
            ],
            "race": race if any(race := [*job["other awaits"], job["awaited children"]]) else None,
            "cleanup": job["cleanup"],
            "handled": job["handled"],
            "place": list(job["place"] or ()),
        }
        for id, job in model.jobs.items()
    }
    sessions = {
        key: {
            "login": session["login"],
            "used": session["used"],
            "watched": session["watched"],
            "waits until": session["wait"][1] if session["wait"] else "not waiting",
            "reserved jobs": [job["id"] for job in model.reserved_by(key)],
            "nearest deadline": min(
                (job["deadline"] for job in model.reserved_by(key)), default=None
            ),
        }
        for key, session in model.sessions.items()
    }
    gateways = dict(model.gateways)
    global_values = {
        "disk space is low, level": [model.is_disk_space_low, model.level],
        "memory is low": model.is_memory_low,
        "space": list(model.space.values()),
        "usage": model.level >= ADMISSION_LEVEL and model.usage,
        "evicted": model.evicted,
        "values": {id: job["value"] for id, job in model.jobs.items() if "value" in job},
        "kept data": model.level >= BUDGETS_LEVEL and budgets.sum_holdings(model),
        "dropped results": {
            id: row["lacked"] for id, row in model.parents.items() if "lacked" in row
        },
        "temporary": model.temporary,
        "topics": [(name, model.owners[name]) for name in model.topics],
        "directories": model.directories,
        "keys": [(key, ids[0], len(ids)) for key, _, ids in model.known_keys()],
        "last id": model.last_id,
        "last token": model.last_token,
        "total jobs, timeouts": [model.total, model.timeouts],
        "counts": [*(len(model.in_state(state)) for state in _STATES), _urgent(model, None)],
        "blocked": sum(groups.count_blocked(model, tube) for tube in model.groups),
        "tubes with waiters and ready jobs": [],
        "watches": sum(
            len(session["watched"]) for session in [*model.sessions.values(), *model.closing]
        )
        + sum(len(wait["tubes"]) for wait in model.client_waits()),
        "tube sets": {
            number: [
                tube_set["tubes"],
                {*tube_set["tubes"]} - tube_set["orders"].keys(),
                tube_set["ranks"],
                list(map(model.waiter_id, tube_sets.list_waiters(model, tube_set))),
            ]
            for number, tube_set in model.tube_sets.items()
        },
        "unsettled sets": model.unsettled_sets,
        "undispatched": model.undispatched,
        "unreachable": model.unreachable,
        "closing": [
            [
                (*session["key"], session["incarnation"]) if session["watched"] else session["key"],
                *(session["used"], session["watched"]),
                [(token, job["id"]) for job, token in session["held"]],
            ]
            for session in model.closing
        ],
        "times to live": {id: job["ttl"] for id, job in model.jobs.items() if job["ttl"]},
        "own expiries": {id: end for id, job in model.jobs.items() if (end := job["own expiry"])},
        "errors": model.errors,
        "prefetched": model.prefetched & {job["token"] for job in model.in_state("reserved")},
        "detaching": model.detaching,
        "policies": [list(model.policies), model.last_version],
        "schedules": [
            [
                *(name, schedule["version"], msgspec.msgpack.encode(schedule["plan"])),
                *(schedule[field] for field in ("paused", "next", "last", "job", "put", "skipped")),
            ]
            for name, schedule in model.schedules.items()
        ],
        "completed schedules": [
            (name, schedule["version"]) for name, schedule in model.completed_schedules.items()
        ],
        "finished": {
            id: (*job[:6], parent, id in model.default_results)
            for id, job in model.finished.items()
            if (parent := job[6] or model.default_results.get(id, 0)) or model.now_ms < job[3]
        },
        "result extras": {
            id: model.result_extras[id][:2]
            for id, job in model.finished.items()
            if id in model.result_extras
            and (job[6] or model.default_results.get(id) or model.now_ms < job[3])
        },
        "lasting keys": {
            id: (row["tube"], row["key"], row["until"]) for id, row in model.lasting.items()
        },
        "history": {
            id: msgspec.msgpack.encode(list(row.values())[:-1]) for id, row in model.history.items()
        },
        "unique keys": sorted(
            ((job["tube"], job["unique"]), job["id"])
            for job in model.jobs.values()
            if job["unique"] and not job["dead_reason"]
        ),
        "dead": dict(Counter(job["tube"] for job in model.jobs.values() if job["dead_reason"])),
        "total dead": sum(job["dead_reason"] != "" for job in model.jobs.values()),
        "dead and buried": _count_dead_buried(model),
        "died, expired, dropped": list(model.ended.values()),
        "timers": model.timers(),
        "cancelled": {id for id, job in model.jobs.items() if job["cancelled"]},
        "details without a job": set(),
        "parents": {
            id: [parent["children"], *(dependencies.describe_children(model, id) or ())]
            for id, parent in model.parents.items()
        },
        "endings": {
            id: (tube, model.result_endings[id] if outcome == "done" else outcome)
            for id, (tube, outcome) in model.endings.items()
        },
        "lost results of children": {
            id: parent["loss"] for id, parent in model.parents.items() if "loss" in parent
        },
    }
    clients = {
        number: {
            "token, epoch, name": [client["token"], client["epoch"], client["name"]],
            "connection, deadline, last request": [
                client["connection"],
                client["until"],
                client["last"],
            ],
            **{field: client[field] for field in ("login", "owner", "delivered", "declared")},
            "absent": client["absent"],
            "silent, patience": [client["silent"], client["patience"]],
            "answers": sorted(client["answers"]),
            "unconfirmed_reserves": client["unconfirmed_reserves"],
            "reserved jobs": [job["id"] for job in model.reserved_by((0, number))],
            "waits": [
                [
                    *(wait[name] for name in _WAIT_FIELDS),
                    unfinished(model, wait),
                ]
                for wait in sorted(client["waits"], key=lambda wait: int(wait["request_id"]))
            ],
        }
        for number, client in model.clients.items()
    }
    return [
        jobs,
        {name: _describe_tube(model, name) for name in model.tubes()},
        sessions,
        gateways,
        global_values,
        clients,
    ]


def _describe_tube(model: Model, name: str) -> Description:
    counts = [len(model.in_state(state, name)) for state in _STATES]
    sessions = [*model.sessions.values(), *model.closing]
    pause_owner = "" if name in model.topics else model.owners.get(name)
    return {
        "counts": [*counts, _urgent(model, name), sum(counts)],
        "buried": [
            job["id"]
            for job in sorted(model.in_state("buried", name), key=lambda job: int(job["buried"]))
        ],
        "waiting": [model.waiter_id(waiter) for waiter in model.waiters(name)],
        "paused until": model.pauses.get(name),
        "kept by pause": pause_owner if name in model.kept_by_pause else None,
        "bytes": sum(len(job["body"]) for job in model.jobs.values() if job["tube"] == name),
        "policy": [model.policies[name][field] for field in ("version", "next", "limited", "base")]
        if name in model.policies
        else None,
        "declaration": (found := model.policies.get(name, {}).get("declaration")) and found[2],
        "groups": _describe_model_groups(model, name),
        "turn, yields": [model.turns.get(name, 0), *groups.find_yields(model, name).values()],
        "gives way, waits for": [model.gives_way.get(name, 0), model.waits_for.get(name, "")],
        "next": (job := groups.find_next(model, [name])) and job["id"],
        "put, deleted": [model.puts.get(name, 0), model.deletes.get(name, 0)],
        "using, watching": [
            sum(session["used"] == name and bool(session["watched"]) for session in sessions),
            sum(name in session["watched"] for session in sessions)
            + sum(name in tube_sets.list_tubes(wait) for wait in model.client_waits()),
        ],
    }


def _must_be_served(machine: StateMachine, waiter: Waiter) -> bool:
    """A tube set waits only for its subscriptions, and can have left them to the next entry."""
    if isinstance(waiter, TubeSet):
        return bool(waiter.waiters) and waiter.number not in machine.clients.unsettled_sets
    return True


def _urgent(model: Model, tube: str | None) -> int:
    return sum(job["pri"] < _URGENT_PRI for job in model.in_state("ready", tube))


def difference(actual: Description, model: Description) -> tuple[object, object, object]:
    """Return the first difference: its key, the actual value and the expected value."""
    for key in [*actual, *model]:
        value, expected = actual.get(key), model.get(key)
        if value != expected:
            return key, value, expected
    raise ValueError("the descriptions are equal")
