"""The cluster of the conformance suite, and the control of a client's programs."""

import json
import os
import re
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest

from raftd.client import Client
from tests.clusters.frameworks.harness import kill
from tests.protocols.conformance.relay import FaultRelay
from tests.protocols.languages.harness import HOSTS, Deployment, Program, wait_until

PROGRAMS = Path(__file__).parent / "programs"
_RELAYED_HOST = "127.0.0.3"
#: The number of cases that run at the same time. Most of them mainly wait.
_THREADS = 8
_numbers = count()


class ClientCommands(NamedTuple):
    """The shell commands of a client. The cases that need a missing command are skipped."""

    producer: str
    worker: str
    caller: str = ""
    pool: str = ""


PYTHON = ClientCommands(
    "python {programs}/program.py {tube} {count}",
    "env PYTHONPATH={programs} raftd work {tube}=program:handle -j 1 --prefetch 3 --grace 1",
    "python {programs}/program.py {tube}",
    "env PYTHONPATH={programs} raftd work {tube}=program:handle --concurrency {concurrency}",
)


class RelayedDeployment(Deployment):
    """A deployment whose nodes reach each other through relays."""

    def _configure(self, stack):
        self._stack, self._peer_relays, self._client_relays = stack, {}, {}
        for node in HOSTS:
            self.cluster.certify(node, hosts=[_RELAYED_HOST])
            self.cluster.addresses[node] |= {"host": _RELAYED_HOST, "listen": "127.0.0.1"}
            self._peer_relays[node] = self._start_relay(stack, node, "peer")
            self._client_relays[node] = self._start_relay(stack, node, "client")

    def _start_relay(self, stack, node, listener):
        target = self.cluster.address(node, listener)
        return stack.enter_context(closing(FaultRelay(target, address=(_RELAYED_HOST, target[1]))))

    def hide_members(self):
        """Ignore connections to the announced addresses. A full backlog acts as the firewall."""
        for relay in self._client_relays.values():
            relay.close()
            self._stack.enter_context(socket.create_server(relay.address, backlog=0))
            self._stack.enter_context(socket.create_connection(relay.address))

    def isolate_first_node(self):
        """Cut off node 1. Of two connected nodes, the higher ID has opened the connection."""
        for relay in self._peer_relays.values():
            relay.is_refusing = True
        self._peer_relays[1].disconnect()
        wait_until(lambda: not self._is_ready(1), "the isolation of a node")


class Case:
    """A new tube, and the programs of one client."""

    def __init__(self, site, commands, stack):
        self.site, self.queue, self._stack = site, site.queue, stack
        self.tube = f"shop.case-{next(_numbers)}"
        self._commands = commands
        self.programs = []
        self._calls = count()

    def _start(self, name, url, stdin=subprocess.DEVNULL, **values):
        if not (command := getattr(self._commands, name)):
            pytest.skip(f"the client has no command `{name}`")
        command = command.format(programs=PROGRAMS, tube=self.tube, **values)
        log = self.site.directory / f"{self.tube}-{len(self.programs)}.log"
        program = Program(f"exec {command}", log, {"RAFTD_URL": url or self.site.url}, stdin)
        self._stack.callback(kill, program.process)
        self.programs.append(program)
        return program

    def start_producer(self, count, url=""):
        return self._start("producer", url, count=count)

    def start_worker(self, url=""):
        return self._start("worker", url)

    def start_pool(self, concurrency):
        return self._start("pool", "", concurrency=concurrency)

    def start_caller(self, url=""):
        caller = self._start("caller", url, subprocess.PIPE)
        self._input = self._stack.enter_context(caller.process.stdin)
        return caller

    def start_relay(self, *targets, host="127.0.0.1"):
        """Return a relay, by default to a healthy node, and a URL that lists only the relay."""
        targets = targets or [self.find_address(2)]
        relay = self._stack.enter_context(closing(FaultRelay(*targets, address=(host, 0))))
        return relay, self.find_url(relay.address)

    def find_address(self, node):
        return self.site.cluster.address(node, "client")

    def find_url(self, address):
        """Return a URL with only one address, so that the client must discover the other nodes."""
        return re.sub(r"//[^?]*", "//{}:{}".format(*address), self.site.url)

    def use_relayed_cluster(self):
        """Start a separate cluster for this case."""
        (directory := self.site.directory / self.tube).mkdir()
        self.site = RelayedDeployment(directory, self._stack)
        self.queue = self._stack.enter_context(Client(self.site.cluster.url(2, 3)))

    def signal(self, program, number):
        os.killpg(program.process.pid, number)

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

    def send(self, call, **arguments):
        """Let the caller start a call, and return the number of the call."""
        number = next(self._calls)
        self._input.write(f"{json.dumps([number, call, arguments])}\n".encode())
        self._input.flush()
        return number

    def receive(self, number):
        return wait_until(lambda: self.find_lines(f"reply {number}"), "the reply to a call")[0]

    def call(self, call, **arguments):
        return self.receive(self.send(call, **arguments))

    def find_lines(self, word):
        """Return the rest of each line with this first word that the programs have printed."""
        output = "".join(program.output for program in self.programs)
        return re.findall(rf"(?m)^{word} (.*)\n", output)

    def find_attempts(self, id):
        return [int(number) for number in self.find_lines(f"start {id}")]

    def wait_for_subscription(self):
        wait_until(lambda: self.site.count_waiting(self.tube), "the subscription")

    def wait_for_start(self, id):
        wait_until(lambda: self.find_attempts(id), "the start of a job")

    def wait_for_stop(self, id):
        wait_until(lambda: str(id) in self.find_lines("stop"), "the interruption of a handler")

    def describe(self, id):
        job = self.queue.peek(id)
        return job and (job.state, job.attempts)


def exclusive(function):
    """Mark a case that disturbs the nodes, so that no other case runs at the same time."""
    function.is_exclusive = True
    return function


class CaseRunner:
    """Runs cases in the background. `runs` has the pairs of a case and commands that will run."""

    def __init__(self, directory, stack, runs):
        self._site = Deployment(directory, stack)
        pool = ThreadPoolExecutor(_THREADS)
        stack.callback(pool.shutdown, cancel_futures=True)
        # The longest cases come last in their file.
        shared = (run for run in reversed(runs) if not hasattr(run[0], "is_exclusive"))
        self._futures = {run: pool.submit(self._run, *run) for run in shared}

    def finish(self, function, commands):
        """Wait for the end of a case, and raise its exception if it has failed."""
        if future := self._futures.get((function, commands)):
            future.result()
            return
        for future in self._futures.values():
            future.exception()
        cluster = self._site.cluster
        for node in HOSTS.keys() - cluster.running.keys():
            cluster.start(node)
        cluster.wait_for_followers()
        self._run(function, commands)

    def _run(self, function, commands):
        with ExitStack() as stack:
            case = Case(self._site, commands, stack)
            try:
                function(case)
            except Exception as error:
                for program in case.programs:
                    error.add_note(f"$ {program.process.args[-1]}\n{program.output[-3000:]}")
                raise


def list_selected(request):
    """Return the parameters of the tests of a module that pytest has selected."""
    items = (item for item in request.session.items if item.path == request.path)
    return [item.callspec.params for item in items if hasattr(item, "callspec")]
