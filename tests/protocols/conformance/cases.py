"""The cases of the conformance suite. They know a client only by its commands."""

import re
import signal
import time
from itertools import accumulate, pairwise

import pytest

from raftd.server.pki.authority import new_authority, write
from tests.clusters.frameworks.harness import WAIT_S
from tests.protocols.conformance.harness import exclusive
from tests.protocols.languages.harness import wait_until

#: Seconds after which a silent worker receives no jobs, and a disconnected session expires.
SILENCE_S = SESSION_TIMEOUT_S = 5
CASES = {}


def add_case(function):
    CASES[function.__name__] = function
    return function


# -- handlers -------------------------------------------------------------------------------------


@add_case
def outcomes(case):
    dead = f"{case.tube}.dead"
    case.queue.set_policy(case.tube, {"retain_s": 600, "backoff": [3600], "dead_letter": dead})
    failed, retried, snoozed, buried, died, done = case.put(
        "fail first", "retry second", "snooze", "bury third", "dead-letter fourth", "return é"
    )
    case.start_worker()
    assert case.queue.wait(done, WAIT_S).text == "é"
    ids = failed, retried, snoozed, buried
    states = [("delayed", 1), ("delayed", 1), ("delayed", 0), ("buried", 0)]
    assert list(map(case.describe, ids)) == states
    assert case.queue.peek(failed).delay == pytest.approx(3600, rel=0.5)  # the backoff has jitter
    assert case.queue.peek(retried).delay == case.queue.peek(snoozed).delay == 600
    assert case.queue.peek(failed).error.endswith("Error: first")
    assert "program." in case.queue.peek(failed).traceback
    errors = [case.queue.peek(id).error for id in (retried, buried, died)]
    assert (errors, case.queue.peek(died).tube) == (["second", "third", "fourth"], dead)


@add_case
def crash_fails_only_the_running_job(case):
    case.queue.set_policy(case.tube, {"max_attempts": 2, "backoff": [0]})
    crashing, *prefetched = case.put("crash", "return", "return")

    def have_ended():
        return case.describe(crashing)[0] == "buried" and not any(map(case.describe, prefetched))

    case.keep_worker_running(case.start_worker(), have_ended)
    assert list(map(case.find_attempts, (crashing, *prefetched))) == [[1, 2], [1], [1]]


@add_case
def sigterm_releases_all_jobs_without_a_failure(case):
    ids = case.put("hang", "return", "return")
    worker = case.start_worker()
    case.wait_for_start(ids[0])
    worker.process.send_signal(signal.SIGTERM)
    worker.process.wait(WAIT_S)
    assert list(map(case.describe, ids)) == [("ready", 0)] * 3
    assert (case.find_lines("start"), case.find_lines("stop")) == ([f"{ids[0]} 1"], [f"{ids[0]}"])


@add_case
def cancel_stops_a_running_job_and_skips_a_prefetched_job(case):
    running, prefetched, last = case.put("hang", "return", "return")
    case.start_worker()
    case.wait_for_start(running)
    for id in (prefetched, running):
        case.queue.cancel(id)
        assert case.queue.wait(id, WAIT_S).outcome == "cancelled"
    assert case.queue.wait(last, WAIT_S).outcome == "done"
    assert (case.find_lines("stop"), case.find_attempts(prefetched)) == ([f"{running}"], [])


@add_case
def time_limit_starts_with_the_handler(case):
    case.queue.set_policy(case.tube, {"max_attempts": 1})
    hanging, prefetched = case.put("hang", "return", time_limit=2)
    case.start_worker()
    assert case.queue.wait(prefetched, WAIT_S).outcome == "done"
    assert (case.describe(hanging)[0], case.find_lines("stop")) == ("buried", [f"{hanging}"])
    assert list(map(case.find_attempts, (hanging, prefetched))) == [[1], [1]]


@add_case
def revoked_right_is_reported_and_costs_no_attempt(case):
    worker = case.start_worker()
    case.wait_for_subscription()
    case.site.run(f"raftd grant shop work {case.tube} --deny")
    (id,) = case.put("return")
    wait_until(lambda: "not authorized" in worker.output, "the error")
    assert case.describe(id) == ("ready", 0)
    case.site.run(f"raftd revoke shop work {case.tube} --deny")
    case.keep_worker_running(worker, lambda: not case.describe(id))
    assert case.find_attempts(id) == [1]


@add_case
def full_tube_rejects_puts(case):
    case.queue.set_policy(case.tube, {"max_jobs": 2})
    case.start_producer(3).wait()
    assert (len(case.find_lines("put")), case.find_lines("error")) == (2, ["TubeFull"])


@add_case
def step_waits_for_room_without_a_failure(case):
    target = f"{case.tube}.next"
    case.queue.set_policy(target, {"max_jobs": 1})
    blocker = case.queue.put(target, "return")
    (id,) = case.put(f"step {target}")
    case.start_worker()
    wait_until(lambda: case.describe(id) == ("delayed", 0), "the postponement")
    case.queue.cancel(blocker)
    assert case.queue.wait(id, WAIT_S).outcome == "done"
    assert (set(case.find_attempts(id)), case.site.count_jobs(target)) == ({1}, 1)


@add_case
def handlers_run_concurrently_up_to_the_limit(case):
    case.start_pool(concurrency=4)
    ids = case.put(*["hang"] * 6)
    wait_until(lambda: len(case.find_lines("start")) >= 4, "four running handlers")
    for id in ids[:2]:
        case.queue.cancel(id)
    for id in ids[4:]:
        case.wait_for_start(id)
    events = re.findall(r"(?m)^(start|stop) \d", case.programs[0].output)
    peak = max(accumulate(1 if event == "start" else -1 for event in events))
    assert peak == 4, "too many handlers were running"


# -- prefetching ----------------------------------------------------------------------------------


@add_case
def time_limit_applies_to_a_prefetched_job(case):
    case.queue.set_policy(case.tube, {"max_attempts": 2, "backoff": [3600]})
    (running,), (prefetched,) = case.put("hang"), case.put("hang", time_limit=1)
    case.start_worker()
    case.wait_for_start(running)
    case.queue.cancel(running)
    wait_until(lambda: case.describe(prefetched) == ("delayed", 1), "the time limit")
    case.wait_for_stop(prefetched)


@add_case
def prefetched_job_does_not_start_after_its_time_to_live(case):
    (running,) = case.put("hang")
    case.start_worker()
    case.wait_for_start(running)
    (expiring,) = case.put("return", ttl=1)
    time.sleep(3)  # the cluster does not report the expiry of a reserved job
    case.queue.cancel(running)
    assert case.queue.wait(expiring, WAIT_S).outcome == "expired", "an expired job has run"


def check_no_prefetching(case, policy):
    """Short jobs come first, because they make an adaptive worker prefetch."""
    case.queue.set_policy(case.tube, policy)
    case.start_pool(concurrency=1)
    *_, running, following = case.put(*["return"] * 150, "hang", "return")
    case.wait_for_start(running)
    assert case.queue.peek(following).reserves == 0, "a job was prefetched"


@add_case
def no_prefetching_from_a_tube_with_a_limit(case):
    check_no_prefetching(case, {"concurrency": 100})


@add_case
def no_prefetching_from_a_tube_with_one_attempt(case):
    check_no_prefetching(case, {"max_attempts": 1})


# -- calls ----------------------------------------------------------------------------------------


@add_case
def put_options(case):
    def put(**options):
        return int(case.call("put", body="é", **options))

    case.start_caller()
    durations = {"delay_ms": 600_000, "ttr_ms": 90_000, "time_limit_ms": 80_000}
    job = case.queue.peek(put(priority=0, headers={"to": "é"}, group="g", **durations))
    found = job.text, job.priority, job.headers, job.group, job.delay, job.ttr, job.time_limit
    assert found == ("é", 0, {"to": "é"}, "g", 600, 90, 80), "an option was ignored"
    key = case.tube  # a key belongs to the user, whom all cases share
    assert put(key=key) == put(key=key) != put(key=f"{key}.b"), "the key was ignored"
    assert put(unique="a") == put(unique="a") != put(unique="b"), "the unique key was ignored"
    assert case.call("put", body="other", key=key) == "KeyReused"
    put(copy_to=[f"{case.tube}.copy"])
    assert case.site.count_jobs(f"{case.tube}.copy") == 1, "copy_to was ignored"
    assert case.queue.wait(put(ttl_ms=1), WAIT_S).outcome == "expired"


@add_case
def put_takes_the_defaults_of_the_policy(case):
    case.queue.set_policy(case.tube, {"default_priority": 7, "default_ttr_s": 90})
    case.start_producer(1).wait()
    job = case.queue.peek_next(case.tube)
    assert (job.priority, job.ttr) == (7, 90), "the policy was ignored"


@add_case
def burst_of_keyed_puts(case):
    total = 1500  # a session can have only 1,024 unconfirmed replies
    case.start_caller()
    for number in range(total):
        case.send("put", body="", key=f"{case.tube}-{number}", group=f"group-{number % 7}")
    wait_until(lambda: len(case.find_lines("reply")) == total, "the replies to the burst")
    replies = [line.split()[1] for line in case.find_lines("reply")]
    assert [reply for reply in replies if not reply.isdigit()][:1] == [], "puts have failed"
    assert len(set(replies)) == case.site.count_jobs(case.tube) == total


@add_case
def wait_reports_outcomes_and_survives_a_reconnection(case):
    relay, url = case.start_relay()
    case.start_caller(url)
    case.queue.set_policy(case.tube, {"retain_s": 600})
    done, cancelled = case.put("", "")
    waits = [case.send("wait", id=id) for id in (done, cancelled)]
    assert case.call("wait", id=done, timeout_ms=100) == "TimedOut"
    assert case.call("wait", id=2**50) == "NotFound"
    relay.disconnect()
    case.queue.reserve(case.tube, timeout=WAIT_S).delete("é")
    case.queue.cancel(cancelled)
    assert list(map(case.receive, waits)) == ["done é", "cancelled"]


# -- connections and sessions ---------------------------------------------------------------------


def check_no_put(case, relay, url):
    case.start_producer(1, url)
    wait_until(lambda: relay.ended, "the end of a connection")
    assert not case.site.count_jobs(case.tube), "the client has accepted the certificate"


@add_case
def certificate_of_another_authority_is_refused(case):
    relay, url = case.start_relay()
    path = case.site.directory / f"{case.tube}.pem"
    write(path, new_authority("other", 30).pem)
    url, replaced = re.subn(r"\bca=[^&]*", f"ca={path}", url)
    assert replaced
    check_no_put(case, relay, url)


@add_case
def certificate_of_another_host_is_refused(case):
    check_no_put(case, *case.start_relay(host="127.0.0.2"))


@add_case
def idle_worker_keeps_its_connection_and_receives_jobs(case):
    relay, url = case.start_relay()
    case.start_worker(url)
    case.wait_for_subscription()
    ended = relay.ended
    time.sleep(SILENCE_S + 2)
    case.wait_for_start(*case.put("return"))
    assert relay.ended == ended, "the connection has ended"


@add_case
def running_and_prefetched_jobs_are_renewed(case):
    running, prefetched = case.put("hang", "return", ttr=5)
    case.start_worker()
    case.wait_for_start(running)
    time.sleep(7)  # beyond the time to run
    assert case.queue.peek(running).timeouts == 0, "the running job has timed out"
    assert case.queue.peek(prefetched).reserves == 1, "the prefetched job has timed out"


@add_case
def attempts_to_connect_back_off(case):
    relay, url = case.start_relay()
    relay.is_refusing = True
    producer = case.start_producer(1, url)
    wait_until(lambda: relay.arrivals_s, "the first attempt")
    time.sleep(8)  # the outage
    relay.is_refusing = False
    producer.wait()
    delays_s = [later - earlier for earlier, later in pairwise(relay.arrivals_s)]
    assert len(delays_s) <= 30, "too many attempts"
    assert max(delays_s, default=0) < SESSION_TIMEOUT_S, "a session would have expired"
    assert len(case.find_lines("put")) == 1


@add_case
def attempt_to_connect_times_out(case):
    _, url = case.start_relay(None, case.find_address(2))
    case.start_producer(1, url)
    wait_until(lambda: case.find_lines("put"), "a put on the second connection")


@add_case
def worker_leaves_a_frozen_node(case):
    relay, url = case.start_relay()
    case.start_worker(url)
    case.queue.wait(*case.put("return"), WAIT_S)  # it has had time to discover the other nodes
    relay.freeze()
    (id,) = case.put("return")
    case.wait_for_start(id)
    assert case.find_attempts(id) == [1], "the session has expired"


@add_case
def client_returns_to_the_address_in_its_url(case):
    relay, url = case.start_relay()
    case.start_caller(url)
    case.call("put", body="first")  # it has had time to discover the other nodes
    arrivals = len(relay.arrivals_s)
    relay.disconnect()
    assert case.call("put", body="second").isdigit()
    assert len(relay.arrivals_s) > arrivals, "the client has preferred a discovered address"


@add_case
def client_without_discovery_waits_for_the_address_in_its_url(case):
    relay, url = case.start_relay()
    case.start_caller(f"{url}&discover=false")
    case.call("put", body="first")
    arrivals, relay.is_refusing = len(relay.arrivals_s), True
    relay.disconnect()
    number = case.send("put", body="second")
    wait_until(
        lambda: len(relay.arrivals_s) > arrivals + 2 or case.find_lines(f"reply {number}"),
        "three attempts",
    )
    assert case.site.count_jobs(case.tube) == 1, "the client has used a discovered address"
    relay.is_refusing = False
    assert case.receive(number).isdigit()


@add_case
def lost_stop_notice_is_recovered(case):
    relay, url = case.start_relay()
    (id,) = case.put("hang", ttr=3600)  # no periodic touch is due
    case.start_worker(url)
    case.wait_for_start(id)
    relay.drops_replies = True
    case.queue.cancel(id)
    case.queue.flush()  # another commit gives the node time to send the notice
    relay.disconnect()
    case.wait_for_stop(id)


def lose_reply_to_put(case):
    """Return the relay of a caller, and the number of a put that was applied without a reply."""
    relay, url = case.start_relay()
    case.start_caller(url)
    case.call("put", body="first")
    relay.drops_replies = True
    number = case.send("put", body="second")
    wait_until(lambda: case.site.count_jobs(case.tube) >= 2, "the second put")
    return relay, number


@add_case
def put_is_applied_once_if_its_reply_is_lost(case):
    relay, number = lose_reply_to_put(case)
    relay.disconnect()
    assert case.receive(number).isdigit()
    assert case.site.count_jobs(case.tube) == 2, "the put was repeated"


@add_case
def put_is_not_repeated_after_its_session_has_expired(case):
    relay, number = lose_reply_to_put(case)
    case.signal(case.programs[0], signal.SIGSTOP)
    relay.disconnect()
    time.sleep(SESSION_TIMEOUT_S + 3)  # no request reports the end of a session without jobs
    case.signal(case.programs[0], signal.SIGCONT)
    reply = case.receive(number)
    assert case.site.count_jobs(case.tube) == 2, "the put was repeated"
    # On a slow machine, the client can have reconnected before it was stopped.
    assert reply == "OutcomeUnknown" or case.queue.peek(int(reply)).text == "second"
    assert case.call("put", body="third").isdigit()


@add_case
def worker_continues_after_its_session_has_expired(case):
    case.queue.set_policy(case.tube, {"backoff": [0]})
    relay, url = case.start_relay()
    (id,) = case.put("hang", ttr=3600)
    worker = case.start_worker(url)
    case.wait_for_start(id)
    case.signal(worker, signal.SIGSTOP)
    relay.disconnect()
    wait_until(lambda: case.describe(id) == ("ready", 1), "the end of the session")
    case.signal(worker, signal.SIGCONT)
    case.wait_for_stop(id)
    wait_until(lambda: case.find_attempts(id) == [1, 2], "the second attempt")


# -- faults of the nodes --------------------------------------------------------------------------


@add_case
def worker_keeps_its_job_while_the_balancer_of_hidden_members_restarts(case):
    case.use_relayed_cluster()
    case.site.hide_members()
    balancer, url = case.start_relay()
    (id,) = case.put("hang", ttr=3600)
    case.start_worker(url)
    case.wait_for_start(id)
    balancer.is_refusing = True
    balancer.disconnect()
    time.sleep(2)  # the restart
    balancer.is_refusing = False
    time.sleep(SESSION_TIMEOUT_S)  # no request reports that a session has survived
    assert case.describe(id) == ("reserved", 0), "the session has expired"


@add_case
def clients_leave_an_isolated_node(case):
    case.use_relayed_cluster()
    case.queue.set_policy(case.tube, {"backoff": [0]})
    isolated, healthy = case.find_address(1), case.find_address(2)
    case.start_worker(case.find_url(isolated))
    case.wait_for_subscription()
    case.site.isolate_first_node()
    # The isolated node answers the pings of the worker, but not the hello of the producer.
    case.start_producer(1, case.start_relay(isolated, healthy)[1])
    (id,) = wait_until(lambda: case.find_lines("put"), "a put on the second connection")
    case.wait_for_start(id)


@add_case
@exclusive
def producer_leaves_a_draining_node(case):
    with case.site.drain(2):
        wait_until(lambda: case.site.cluster.stats(2)["draining"] == "true", "drain mode")
        case.start_producer(3, case.find_url(case.find_address(2))).wait()
    assert case.find_lines("error") == [], "puts have failed"
    assert len(case.find_lines("put")) == case.site.count_jobs(case.tube) == 3


@add_case
@exclusive
def each_job_is_put_and_run_once_when_the_leader_is_killed(case):
    cluster, total = case.site.cluster, 300
    leader = cluster.leader()
    url = case.find_url(case.find_address(leader))
    case.start_worker(url)
    case.wait_for_subscription()
    producer = case.start_producer(total, url)
    wait_until(lambda: case.find_lines("start"), "the first job")
    cluster.kill(leader)
    assert len(case.find_lines("put")) < total
    producer.wait()
    wait_until(lambda: not case.site.count_jobs(case.tube), "the end of the jobs")
    ids = case.find_lines("put")
    assert (len(ids), case.find_lines("start")) == (total, [f"{id} 1" for id in ids])
