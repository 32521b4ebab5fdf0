"""Fill a node with an example of each object type that its version supports.

Nothing expires for 100 years. Steps that need the released client run under that version's Python:
`python fill.py STEP URL BACKUP_COMMAND`.
"""

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Any

CENTURY_S = 3_155_760_000
#: A body that is large enough for a body file.
LARGE_BODY = b"in a body file " * 40
#: The values in the result store `tasks`, by key.
STORED_VALUES = {"small": b"42", "large": LARGE_BODY, "replaced": b"second"}

Call = Callable[..., list[Any]]


def fill_queue(call: Call, line: Callable[[bytes], object]) -> None:
    """Create the objects that feature level 1 supports.

    `call(method, path, body, headers)` makes an HTTP request that must succeed. `line(lines)` sends
    commands on a new line protocol connection, and then closes it.
    """

    def put(tube: str, *jobs: object, **headers: str) -> list[int]:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        ids: list[int] = call("POST", f"/v1/tubes/{tube}/jobs", list(jobs), named)[1]["ids"]
        return ids

    def reserve(tube: str) -> tuple[int, dict[str, int]]:
        (job,) = call("POST", "/v1/reserve", {"tubes": [tube]})[1]["jobs"]
        return job["id"], {"token": job["token"]}

    put("mail", {"body": "first", "priority": 10, "ttr_s": 120}, {"base64": "AP+A", "ttr_s": 7})
    put("mail", {"body": "once", "priority": 2000}, Idempotency_Key="order-17")
    put("later", {"body": "in a century", "delay_s": CENTURY_S, "ttr_s": 30, "priority": 5})
    put("later", {"body": "kicked", "delay_s": CENTURY_S - 1})
    put("worked", *({"body": f"job {number}", "ttr_s": CENTURY_S} for number in range(6)))
    for action in ("bury", "release", "delete", "keep", "bury"):
        id, held = reserve("worked")
        if action == "delete":
            call("DELETE", f"/v1/jobs/{id}?token={held['token']}")
        elif action == "release":
            call("POST", f"/v1/jobs/{id}/release", {**held, "priority": 3, "delay_s": CENTURY_S})
        elif action == "bury":
            call("POST", f"/v1/jobs/{id}/bury", {**held, "priority": 4})
    call("POST", f"/v1/jobs/{id}/kick")
    call("POST", "/v1/tubes/later/kick", {"count": 1})
    line(b"watch later\r\nignore default\r\nreserve-with-timeout 0\r\n")  # released on close
    put("paused", {"body": "not now"})
    call("POST", "/v1/tubes/paused/pause", {"seconds": CENTURY_S})
    for topic in ("news", "empty"):
        call("PUT", "/topic", {"topic": topic})
    call("PUT", "/message", {"topic": "news", "message": "hello"})


def fill_after_snapshot(call: Call) -> None:
    """Modify objects that are in the snapshot, and put new jobs."""
    (job,) = call("POST", "/v1/reserve", {"tubes": ["mail"]})[1]["jobs"]
    call("DELETE", f"/v1/jobs/{job['id']}?token={job['token']}")
    body = [{"body": "after the snapshot", "priority": 1}, {"body": "", "delay_s": CENTURY_S}]
    call("POST", "/v1/tubes/mail/jobs", body)
    call("PUT", "/topic", {"topic": "late"})
    call("POST", "/v1/reserve", {"tubes": ["worked"]})


def fill_policies(queue: Any) -> None:
    """Create policies, dead letters, unique keys, results and schedules (feature level 4)."""
    queue.set_policies(
        {
            "tried": {"max_attempts": 1, "dead_letter": "dead"},
            "retried": {
                "max_attempts": 5,
                "backoff": {"initial_s": CENTURY_S, "factor": 1.5, "max_s": CENTURY_S + 2},
            },
            "short": {"max_jobs": 1, "overflow": "dead_letter_oldest", "dead_letter": "dead"},
            "old": {"ttl_s": 0.1, "on_expire": "dead_letter", "dead_letter": "dead"},
            "kept": {"retain_s": CENTURY_S, "default_ttr_s": 300, "default_priority": 77},
            "limited": {
                "rate": 0.5,
                "burst": 3,
                "concurrency": 4,
                "max_bytes": 5000,
                "max_jobs": 9,
                "overflow": "drop_oldest",
                "backoff": [10, 60.5],
                "ttl_s": CENTURY_S,
            },
        }
    )
    queue.put("tried", "fails")
    queue.reserve("tried").fail("no route to mx.example.org")
    queue.put("retried", "waits")
    queue.reserve("retried").fail("busy")
    queue.put_many("short", ["dropped"])
    queue.put("short", "stays")
    queue.put("old", "expires")
    queue.put("limited", "in a century")
    queue.put("kept", "with defaults")
    queue.put("kept", "done", ttr=20, priority=1)
    queue.reserve("kept").delete(b"42 mails sent")
    queue.put("kept", "buried", priority=2)
    queue.reserve("kept").bury("no such address")
    queue.put_unique("unique", "report", "daily report", unique_for=CENTURY_S)
    queue.put_unique("unique", "summary", "summary", until="reserved")
    job = {"tube": "planned", "body": "go", "priority": 9, "ttr_s": 44}
    queue.set_schedule("launch", {**job, "at": "2126-01-01T09:00:00+01:00"})
    queue.set_schedule("beat", {**job, "every_s": CENTURY_S, "overlap": "skip"})
    cron = {"cron": "30 6 * * 1-5", "zone": "Europe/Berlin", "catch_up": "one"}
    queue.set_schedule("report", {**job, **cron})
    queue.pause_schedule("report")
    queue.run_schedule("beat")


def fill_lifetimes(queue: Any) -> None:
    """Create copies, jobs and tubes that expire, and a rejected job (feature level 7)."""
    queue.put("mail", "copied", ttl=CENTURY_S, copy_to=["archive"])
    queue.set_policy("unused", {"expires_s": CENTURY_S, "dead_letter": "dead"})
    queue.declare("unused")
    queue.put_unique("unused", "rejected", "its key", unique_for=CENTURY_S)
    queue.reserve("unused").dead_letter("invalid address")
    queue.put_many("cleared", ["1", "2"])
    queue.clear("cleared", "ready")


def fill_workflows(queue: Any) -> None:
    """Create large bodies, headers, outcomes, groups, a parent job and stored values (feature
    level 8)."""
    from raftd.client.brokers.result_store import ResultStore

    queue.put("large", LARGE_BODY, key="large-1", headers={"trace": "7"}, time_limit=CENTURY_S)
    queue.set_policy("outcomes", {"retain_s": CENTURY_S})
    queue.put("outcomes", "succeeds")
    queue.reserve("outcomes").delete(b"large result " * 400)
    queue.cancel(queue.put("outcomes", "cancelled"))
    queue.put("outcomes", "fails")
    queue.reserve("outcomes").bury("invalid address", traceback="line 1 of the handler")
    queue.set_policy("ordered", {"ordered": True, "on_dead": "hold"})
    queue.put_many("ordered", ["holds", "blocked"], group="order-7")
    queue.reserve("ordered").bury()
    queue.set_policy("children", {"retain_s": CENTURY_S})
    with queue.parent("parents", "waits") as parent:
        parent.put_many("children", ["ends", "remains"])
    queue.reserve("children").delete(b"result of a child")
    store = ResultStore(queue, "tasks")
    store.set("replaced", b"first", None)
    for key, value in STORED_VALUES.items():
        store.set(key, value, CENTURY_S if key == "small" else None)


def fill_turns(queue: Any) -> None:
    """Create tubes that have taken turns, a retry, a restarted time to live and a paused interval
    (feature level 11)."""
    for tube in ("left", "right"):
        queue.put_many(tube, ["served", "remains"])
    for _ in range(2):
        queue.reserve("left", "right", takes_turns=True).delete()
    queue.put("snoozed", "a retry")
    for _ in range(2):
        queue.reserve("snoozed").snooze(0)
    id = queue.put("restarted", "kicked", ttl=CENTURY_S)
    queue.reserve("restarted").bury()
    queue.kick_job(id)
    queue.set_schedule("interval", {"tube": "planned", "body": "go", "every_s": CENTURY_S})
    while queue.schedule("interval").next is None:
        pass  # the leader soon computes it
    queue.pause_schedule("interval")


def declare_workflow(url: str) -> tuple[Any, Any, Any]:
    """Return an application with a history, its task with steps, and the signal that it awaits."""
    from raftd.tasks import App, Signal, sleep, step

    app = App("orders", url=url, history=True)
    approval = Signal("approval", str)

    @app.task(name="pack", retain_s=CENTURY_S)
    async def pack(item: str) -> str:
        return f"label for {item}"

    @app.task(name="fulfil", retain_s=CENTURY_S)
    async def fulfil(order: int, sleeps_s: int) -> list[Any]:
        payment = await step("charge", lambda: f"payment of process {os.getpid()}")
        label = await (await pack.spawn("pack", f"order {order}")).result()
        approver = await approval.wait(timeout=CENTURY_S / 2)
        await sleep("cool off", sleeps_s)
        return [payment, label, approver]

    return app, fulfil, approval


def fill_steps(url: str) -> None:
    """Create workflows that have ended, sleep, await a signal, and have an unread signal."""
    from raftd.testing import run_tasks

    app, fulfil, approval = declare_workflow(url)
    done, sleeping = fulfil.put_sync(1, 0), fulfil.put_sync(2, CENTURY_S // 2)
    fulfil.put_sync(3, 0)
    for job in (done, sleeping):
        approval.send_sync(job, "ada")
    run_tasks(url, app)
    approval.send_sync(fulfil.put_sync(4, 0), "early")


def fill_history(queue: Any) -> None:
    """Create records of each outcome, a dead job that expires, an exact rate and a schedule with
    seconds (feature level 12)."""
    policy = {"history": True, "retain_s": CENTURY_S, "dead_ttl_s": CENTURY_S}
    queue.set_policies({"recorded": policy, "seldom": {"rate": 0.0004}})
    queue.put("recorded", "succeeds", headers={"tenant": "17"})
    queue.reserve("recorded").delete(b"sent")
    queue.cancel(queue.put("recorded", "cancelled"))
    queue.put("recorded", "dies")
    queue.reserve("recorded").dead_letter("invalid address")
    queue.set_schedule("seconds", {"tube": "planned", "body": "go", "cron": "15 30 6 * * *"})
    queue.pause_schedule("seconds")


def hold_connections(
    address: tuple[str, int], login: bytes, take_snapshot: Callable[[], object]
) -> None:
    """Call `take_snapshot` while a connection of the line protocol holds a job and another waits;
    then close both."""
    put = b"use held\r\nput 0 0 %d 4\r\nheld\r\n" % CENTURY_S
    with socket.create_connection(address) as worker, socket.create_connection(address) as waiting:
        worker.sendall(login + put + b"watch held\r\nreserve\r\n")
        waiting.sendall(login + b"watch nothing\r\nignore default\r\nreserve\r\n")
        with worker.makefile("rb") as replies:
            while not next(replies).startswith(b"RESERVED"):
                pass
            take_snapshot()


def hold_sessions(url: str, take_snapshot: Callable[[], object]) -> None:
    """Call `take_snapshot` while clients hold jobs, wait and subscribe; then end their sessions."""
    from raftd.client import Client

    with Client(url) as worker, Client(url) as waiting:
        worker.put_many("held", [b"for the client", b"pushed"], ttr=CENTURY_S)
        worker.reserve("held")
        if has_temporary_tubes := hasattr(worker, "declare"):  # since feature level 7
            worker.declare("replies", temporary=True)
        next(iter(worker.jobs("held", prefetch=4)))
        reserve = threading.Thread(target=waiting.reserve, args=("nothing",), kwargs={"timeout": 5})
        reserve.start()
        take_snapshot()
        reserve.join()
        if has_temporary_tubes:
            worker.undeclare("replies")


if __name__ == "__main__":
    from raftd.client import Client

    step, url, *backup = sys.argv[1:]
    if step == "sessions":
        hold_sessions(url, lambda: subprocess.run(backup, check=True))
    elif step == "steps":
        fill_steps(url)
    else:
        steps = {
            "policies": fill_policies,
            "lifetimes": fill_lifetimes,
            "workflows": fill_workflows,
            "turns": fill_turns,
            "history": fill_history,
        }
        with Client(url) as client:
            steps[step](client)
