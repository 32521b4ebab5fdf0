"""The Python client, except that it neglects the duty that $NEGLECTED_DUTY names."""

import os
import ssl
import sys
from math import inf

from msgspec.structs import replace
from program import handle, main

from raftd.client.core import connection, pending_requests
from raftd.client.core.connection import Link
from raftd.client.core.core import Core
from raftd.client.core.leader_search import LeaderWatch
from raftd.client.core.node_choice import Nodes
from raftd.client.core.pending_requests import Requests
from raftd.client.core.reservations import Reservation
from raftd.client.core.uploads import Uploads
from raftd.client.core.waits import PendingWaits
from raftd.client.drivers import base
from raftd.client.retry import Retry
from raftd.protocol.connection.tls import TlsFiles
from raftd.protocol.schema import operations
from raftd.protocol.wire.client import OperationRequest
from raftd.work.reserving import prefetch

__all__ = ["handle"]


def override(owner, name, value):
    getattr(owner, name)  # fail if the name has changed
    setattr(owner, name, value)


def disable(owner, name):
    override(owner, name, lambda *arguments: None)


def wrap(owner, name, wrapper):
    """Replace a method with `wrapper`, whose first argument is the original."""
    original = getattr(owner, name)
    setattr(owner, name, lambda *arguments: wrapper(original, *arguments))


def change_requests(change):
    def write(original, link, request, *arguments):
        is_operation = isinstance(request, OperationRequest)
        original(link, change(request) if is_operation else request, *arguments)

    wrap(Link, "write", write)


def change_operations(kind, **fields):
    def change(request):
        is_changed = isinstance(request.what, kind)
        return replace(request, what=replace(request.what, **fields)) if is_changed else request

    change_requests(change)


def change_tls(**attributes):
    def create_context(original, files):
        context = original(files)
        for name, value in attributes.items():
            setattr(context, name, value)
        return context

    wrap(TlsFiles, "context", create_context)


def touch_only_running_jobs(original, core, keys, now_s):
    original(core, [key for key in keys if core.reservations[key].is_delivered], now_s)


def resend_without_touching(original, core, now_s):
    core._touch = lambda keys, now_s: None
    original(core, now_s)
    del core._touch


def resend_with_new_ids(original, core, now_s):
    for pending in core._remove_sent():
        core._requeue(pending)
    original(core, now_s)


def forget_subscriptions(original, core):
    core._subscriptions.clear()
    return original(core)


match os.environ["NEGLECTED_DUTY"]:
    case "verify the authority":
        change_tls(check_hostname=False, verify_mode=ssl.CERT_NONE)
    case "verify the host":
        change_tls(check_hostname=False)
    case "ping":
        disable(Link, "_ping")
        override(Uploads, "max_silence_s", inf)  # without pings, silence is normal
    case "touch":
        disable(Core, "_touch_due_jobs")
    case "touch prefetched jobs":
        wrap(Core, "_touch", touch_only_running_jobs)
    case "touch after reconnecting":
        wrap(Core, "_resend", resend_without_touching)
    case "limit the time to connect":
        override(connection, "_CONNECT_TIMEOUT_S", inf)
    case "limit the time for a hello":
        override(connection, "_HELLO_TIMEOUT_S", inf)
    case "discover nodes":
        disable(Nodes, "learn")
    case "prefer the URL":
        override(Nodes, "start_round", lambda nodes, skips_current=False: None)
    case "respect discover=false":
        override(base, "allows_discovery", lambda url: True)
    case "overlap attempts":
        override(connection, "_HEAD_START_S", inf)
        override(connection, "_CONNECT_TIMEOUT_S", 6)  # that of three hidden members together
    case "leave a frozen node":
        override(Uploads, "max_silence_s", inf)
    case "leave an isolated node":
        disable(LeaderWatch, "choose")
    case "leave a draining node":
        disable(Nodes, "plan_move")
    case "back off":
        override(Retry, "wait_s", lambda retry, failures, random: 0)
    case "limit the backoff":
        override(Retry, "wait_s", lambda retry, failures, random: 0.05 * 2**failures)
    case "resend with the same IDs":
        wrap(Requests, "_resend", resend_with_new_ids)
    case "repeat waits":
        disable(PendingWaits, "reconnected")
    case "repeat no put in a new session":
        override(pending_requests._PendingOperation, "can_repeat", True)
    case "interrupt lost jobs":
        override(Reservation, "report_loss", Reservation.mark_lost)
    case "subscribe in a new session":
        wrap(Core, "_session_ended", forget_subscriptions)
    case "confirm replies":
        change_requests(lambda request: replace(request, answered=0))
    case "limit pending requests":
        override(pending_requests, "_MAX_IN_FLIGHT", inf)
    case "send put options":
        change_operations(operations.Put, headers=(), group="", time_limit_ms=0)
    case "take the defaults of a policy":
        change_operations(operations.Put, takes_default_pri=False, takes_default_ttr=False)
    case "run handlers concurrently" | "limit running handlers":
        pass  # the command has another `--concurrency`
    case "declare the concurrency":
        change_operations(operations.Subscribe | operations.Flow, concurrency=0)
    case "report the start":
        disable(Core, "start")
    case "skip cancelled jobs":
        wrap(
            Core,
            "_stop_notice_received",
            lambda original, core, notice: (
                core.reservations[notice.job, notice.token].is_delivered and original(core, notice)
            ),
        )
    case "skip expired jobs":
        disable(Reservation, "has_expired")
    case "respect limits":
        override(prefetch, "allows_prefetching", lambda policy: policy.max_attempts != 1)
    case "respect a single attempt":
        override(prefetch, "allows_prefetching", lambda policy: not policy.concurrency)
    case unknown:
        sys.exit(f"unknown duty {unknown!r}")

if __name__ == "__main__":
    main(*sys.argv[1:])
