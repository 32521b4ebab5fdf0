"""The same cases for the client of each language, on three nodes with TLS and a user.

docs/reference/protocol.md: Conformance suite. The cases know a client only by its two commands.
"""

from __future__ import annotations

import re
import signal
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest

from tests.frameworks.harness import WAIT_S
from tests.languages.harness import HOSTS, Deployment, require, wait_until
from tests.paths import ROOT

pytestmark = pytest.mark.load

PROGRAMS = Path(__file__).parent / "programs"
#: For each language, the commands of its producer and of its worker.
COMMANDS = {
    "python": (
        "python {programs}/program.py {tube} {count}",
        "env PYTHONPATH={programs} raftd work {tube}=program:handle "
        "--threads 1 --prefetch 3 --grace 1",
    ),
    "node": (
        "node {programs}/program.mjs put {tube} {count}",
        "node {programs}/program.mjs work {tube}",
    ),
}
_numbers = count()


class Case:
    """A new tube, and the programs of one language."""

    def __init__(self, site, language, stack):
        self.site, self.queue, self._stack = site, site.queue, stack
        self.tube = f"shop.{language}-{next(_numbers)}"
        self._producer, self._worker = COMMANDS[language]
        self._programs = []

    def _start(self, command, url, **values):
        command = command.format(programs=PROGRAMS, tube=self.tube, **values)
        started = self.site.start(f"exec {command}", RAFTD_URL=url or self.site.url)
        self._programs.append(self._stack.enter_context(started))
        return self._programs[-1]

    def start_producer(self, count, url=""):
        return self._start(self._producer, url, count=count)

    def start_worker(self, url=""):
        return self._start(self._worker, url)

    def keep_worker_running(self, worker, condition):
        """Wait for `condition`, and replace the worker if it exits, as a service manager would."""

        def poll():
            nonlocal worker
            if worker.process.poll() is not None:
                worker = self.start_worker()
            return condition()

        wait_until(poll, "the end of the jobs")

    def put(self, *bodies, **options):
        return self.queue.put_many(self.tube, bodies, **options)

    def find_lines(self, word):
        """Return the rest of each line with this first word that the programs have printed."""
        output = "".join(program.output for program in self._programs)
        return re.findall(rf"(?m)^{word} (.*)\n", output)

    def find_attempts(self, id):
        return [int(number) for number in self.find_lines(f"start {id}")]

    def describe(self, id):
        job = self.queue.peek(id)
        return job and (job.state, job.attempts)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        yield Deployment(tmp_path_factory.mktemp("conformance"), stack)


@pytest.fixture(params=COMMANDS)
def case(request, site):
    if request.param == "node":
        require("node")
        if not (ROOT / "clients/node/dist").exists():
            pytest.skip("needs `npm ci && npm run build` in clients/node")
    for node in HOSTS.keys() - site.cluster.running.keys():
        site.cluster.start(node)
    site.cluster.wait_for_followers()
    with ExitStack() as stack:
        yield Case(site, request.param, stack)


def test_outcomes(case):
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


def test_crash_fails_only_the_running_job(case):
    case.queue.set_policy(case.tube, {"max_attempts": 2, "backoff": [0]})
    crashing, *prefetched = case.put("crash", "return", "return")

    def have_ended():
        return case.describe(crashing)[0] == "buried" and not any(map(case.describe, prefetched))

    case.keep_worker_running(case.start_worker(), have_ended)
    assert list(map(case.find_attempts, (crashing, *prefetched))) == [[1, 2], [1], [1]]


def test_sigterm_releases_all_jobs_without_a_failure(case):
    ids = case.put("hang", "return", "return")
    worker = case.start_worker()
    wait_until(lambda: case.find_attempts(ids[0]), "the first job")
    worker.process.send_signal(signal.SIGTERM)
    worker.process.wait(WAIT_S)
    assert list(map(case.describe, ids)) == [("ready", 0)] * 3
    assert (case.find_lines("start"), case.find_lines("stop")) == ([f"{ids[0]} 1"], [f"{ids[0]}"])


def test_cancel_stops_a_running_job_and_skips_a_prefetched_job(case):
    running, prefetched, last = case.put("hang", "return", "return")
    case.start_worker()
    wait_until(lambda: case.find_attempts(running), "the first job")
    for id in (prefetched, running):
        case.queue.cancel(id)
        assert case.queue.wait(id, WAIT_S).outcome == "cancelled"
    assert case.queue.wait(last, WAIT_S).outcome == "done"
    assert (case.find_lines("stop"), case.find_attempts(prefetched)) == ([f"{running}"], [])


def test_time_limit_starts_with_the_handler(case):
    case.queue.set_policy(case.tube, {"max_attempts": 1})
    hanging, prefetched = case.put("hang", "return", time_limit=2)
    case.start_worker()
    assert case.queue.wait(prefetched, WAIT_S).outcome == "done"
    assert (case.describe(hanging)[0], case.find_lines("stop")) == ("buried", [f"{hanging}"])
    assert list(map(case.find_attempts, (hanging, prefetched))) == [[1], [1]]


def test_revoked_right_is_reported_and_costs_no_attempt(case):
    worker = case.start_worker()
    wait_until(lambda: case.site.count_waiting(case.tube), "the subscription")
    case.site.run(f"raftd grant shop work {case.tube} --deny")
    (id,) = case.put("return")
    wait_until(lambda: "not authorized" in worker.output, "the error")
    assert case.describe(id) == ("ready", 0)
    case.site.run(f"raftd revoke shop work {case.tube} --deny")
    case.keep_worker_running(worker, lambda: not case.describe(id))
    assert case.find_attempts(id) == [1]


def test_full_tube_rejects_puts(case):
    case.queue.set_policy(case.tube, {"max_jobs": 2})
    case.start_producer(3).wait()
    assert (len(case.find_lines("put")), case.find_lines("error")) == (2, ["TubeFull"])


def test_step_waits_for_room_without_a_failure(case):
    target = f"{case.tube}.next"
    case.queue.set_policy(target, {"max_jobs": 1})
    blocker = case.queue.put(target, "return")
    (id,) = case.put(f"step {target}")
    case.start_worker()
    wait_until(lambda: case.describe(id) == ("delayed", 0), "the postponement")
    case.queue.cancel(blocker)
    assert case.queue.wait(id, WAIT_S).outcome == "done"
    assert (set(case.find_attempts(id)), case.site.count_jobs(target)) == ({1}, 1)


def test_each_job_is_put_and_run_once_when_the_leader_is_killed(case):
    cluster, total = case.site.cluster, 300
    leader = cluster.leader()
    # The clients must discover the other nodes.
    url = re.sub(r"//[^?]*", f"//{case.site.find_address(leader, 'client')}", case.site.url)
    case.start_worker(url)
    wait_until(lambda: case.site.count_waiting(case.tube), "the subscription")
    producer = case.start_producer(total, url)
    wait_until(lambda: case.find_lines("start"), "the first job")
    cluster.kill(leader)
    assert len(case.find_lines("put")) < total
    producer.wait()
    wait_until(lambda: not case.site.count_jobs(case.tube), "the end of the jobs")
    ids = case.find_lines("put")
    assert (len(ids), case.find_lines("start")) == (total, [f"{id} 1" for id in ids])
