"""The proxy, the workers of the guide and an HTTP worker, on a cluster with TLS and users."""

import json
import re
import shutil
import signal
import subprocess
import threading
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from raftd.testing.local_cluster import free_ports
from tests.clusters.frameworks.harness import WAIT_S
from tests.clusters.harness import Closed, LineClient
from tests.clusters.membership.cluster_dns import DOMAIN
from tests.protocols.languages.harness import (
    HERE,
    HOSTS,
    HTTP_WORKER,
    Deployment,
    fetch_status,
    find_block,
    find_commands,
    require,
    wait_until,
)

pytestmark = pytest.mark.load

#: For each tube: the PHP library, the command that puts its arguments, and the worker.
PHP = {
    "shop.mail": ("Pheanstalk", "php put.php", "exec php worker.php"),
    "shop.messages": (
        "Symfony/Component/Messenger/Bridge/Beanstalkd",
        "php symfony.php",
        "until php symfony.php; do echo restarting; done",
    ),
    "shop.jobs": ("Illuminate/Queue", "php laravel.php", "exec php laravel.php"),
}


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with ExitStack() as stack:
        site = Deployment(tmp_path_factory.mktemp("languages"), stack)
        site.save("worker.mjs", HTTP_WORKER)
        for name in ("put.php", "worker.php"):
            site.save(name, find_block(f"// {name}"))
        site.save(".env", find_block("MESSENGER_TRANSPORT_DSN"))
        site.save("queue.php", f"<?php return [{find_block('retry_after')}];")
        for name in ("symfony.php", "laravel.php"):
            shutil.copy(HERE / name, site.directory)
        site.queue.set_policy("shop.orders", {"retain_s": 600})
        yield site


@pytest.fixture
def site(shared):
    """The deployment, with all nodes running and without the receipts of other tests."""
    for node in HOSTS.keys() - shared.cluster.running.keys():
        shared.cluster.start(node)
    shared.cluster.wait_for_followers()
    shared.queue.declare("shop.receipts")
    shared.queue.clear("shop.receipts", "ready")
    return shared


def require_php(*libraries):
    require("php")
    for name in libraries:
        program = f"exit(stream_resolve_include_path('{name}/autoload.php') ? 0 : 1);"
        if subprocess.run(["php", "-r", program]).returncode:
            pytest.skip(f"needs the PHP library {name}")


def start_node_worker(site, first=1, **environment):
    nodes = sorted(HOSTS, key=lambda node: node != first)
    addresses = ",".join(f"https://{site.find_address(node, 'http')}" for node in nodes)
    return site.start("exec node worker.mjs", RAFTD_HTTP=addresses, **environment)


def put_order(site, order, seconds=0, **options):
    return site.queue.put(
        "shop.orders", json.dumps({"order": order, "seconds": seconds}), **options
    )


def check_orders(site, ids):
    """Check that each order has its result and exactly one receipt."""
    for order, id in enumerate(ids):
        assert site.queue.wait(id, WAIT_S).text == f"shipped order {order}"
    receipts = [json.loads(job.body)["order"] for job in site.queue.find("shop.receipts")]
    assert sorted(receipts) == list(range(len(ids)))


def name_jobs(numbers):
    return [f"job-{number}" for number in numbers]


def check_php_jobs(site, tube, worker, count):
    wait_until(lambda: not site.count_jobs(tube), f"the end of the jobs in {tube}")
    assert set(re.findall(r"job-\d+", worker.output)) == set(name_jobs(range(count)))


def connect_http(site):
    return closing(HTTPConnection("127.0.0.1", site.http_port, timeout=WAIT_S))


def request(site, method, path, body=None, headers=()):
    with connect_http(site) as connection:
        headers = {"Content-Type": "application/json", **dict(headers)}
        connection.request(method, path, body and json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_clients_of_the_proxy_have_the_rights_of_its_user(site):
    site.use_proxy()
    with closing(site.connect()) as client:
        assert client.ask(b"use other") == b"NOT_AUTHORIZED"
        assert client.ask(b"use shop") == b"USING shop"
        assert client.reserve_and_delete(client.put(b"hello"))
    job = {"body": "hello"}
    assert request(site, "POST", "/v1/tubes/shop/jobs", job)[0] == 201
    assert request(site, "POST", "/v1/tubes/other/jobs", job)[0] == 403
    operator = {"Authorization": f"Bearer {site.operator_token}"}
    assert request(site, "POST", "/v1/tubes/other/jobs", job, operator)[0] == 201


def test_proxy_refuses_nodes_with_another_name(site):
    require("haproxy")
    line_port, http_port = free_ports(2)
    path = site.configure_proxy(line_port, http_port)
    path.write_text(re.sub(r"(setenv NODE_\d) ", r"\1 not-", path.read_text()))
    with site.start(f"exec haproxy -db -f {path}"):
        assert wait_until(lambda: fetch_status(http_port, "/healthz"), "the proxy") == 503
        with closing(LineClient(line_port)) as client, pytest.raises(Closed):
            client.ask(b"use shop")


def wait_for_status(port, status):
    wait_until(lambda: fetch_status(port, "/healthz") == status, f"the status {status}")


def test_proxy_starts_without_the_names_and_follows_their_addresses(site):
    with site.start_resolving_proxy() as (port, records):
        wait_for_status(port, 503)
        for address, status in (("127.0.0.1", 200), ("127.0.0.2", 503), ("127.0.0.1", 200)):
            records[f"a.{DOMAIN}"] = address
            wait_for_status(port, status)


def test_proxy_uses_names_that_only_the_system_can_resolve(site):
    with site.start_resolving_proxy(f"127.0.0.1 b.{DOMAIN}\n") as (port, _):
        wait_for_status(port, 200)


def test_reloaded_proxy_closes_the_connections_that_it_no_longer_checks(site):
    require("haproxy")
    line_port, http_port = free_ports(2)
    path = site.configure_proxy(line_port, http_port)
    path.write_text(re.sub(r"(hard-stop-after) \w+", r"\1 1s", path.read_text()))
    with site.start(f"exec haproxy -db -f {path}") as proxy:
        wait_for_status(http_port, 200)
        with closing(LineClient(line_port, WAIT_S)) as client:
            client.ask(b"watch shop.idle")
            proxy.process.send_signal(signal.SIGUSR1)  # a reload sends this to the old process
            proxy.wait()
            with pytest.raises(Closed):
                client.reserve()


def test_proxy_verifies_the_name_of_the_node_and_not_the_host_header(site):
    """Without `sni`, this fails with HAProxy 3.3 and later."""
    site.use_proxy()
    assert request(site, "GET", "/healthz", headers={"Host": "queue.example"})[0] == 200


def test_proxy_ends_the_reserves_of_clients_that_disconnect(site):
    site.use_proxy()
    with closing(site.connect()) as client, connect_http(site) as connection:
        client.ask(b"watch shop.idle")
        client.send(b"reserve\r\n")
        body = json.dumps({"tubes": ["shop.idle"], "timeout_s": 55})
        connection.request("POST", "/v1/reserve", body, {"Content-Type": "application/json"})
        wait_until(lambda: site.count_waiting("shop.idle") == 2, "both reserves")
    # The limit is below the timeout of the long poll.
    wait_until(lambda: not site.count_waiting("shop.idle"), "the end of the reserves", 40)


def test_reservation_outlives_a_tls_connection_that_the_proxy_closes(site):
    """HAProxy resets the connection, so the node cannot send its own end of the TLS session."""
    site.use_proxy()
    for _ in range(6):
        id = site.queue.put("shop.once", "hello", ttr=3600)
        (job,) = json.loads(request(site, "POST", "/v1/reserve", {"tubes": ["shop.once"]})[1])[
            "jobs"
        ]
        # A job that was released by mistake would be returned again.
        again = request(site, "POST", "/v1/reserve", {"tubes": ["shop.once"], "timeout_s": 0.2})
        assert json.loads(again[1]) == {"jobs": []}
        assert request(site, "DELETE", f"/v1/jobs/{id}?token={job['token']}")[0] == 204


def test_node_worker_records_failures_touches_cancels_and_stops(site):
    require("node")
    # The certificate only admits the connection, so the rights come from the token.
    url = site.add_user("raftd user add nobody --out nobody")
    site.run("raftd token create shop node --out shop.token")
    queue = site.queue
    with start_node_worker(site, RAFTD_URL=f"{url}&token=shop.token") as worker:
        id = queue.put("shop.orders", "not JSON")
        job = wait_until(lambda: (job := queue.peek(id)).attempts and job, "a failure")
        assert job.error.startswith("SyntaxError")
        assert "worker.mjs" in job.traceback
        queue.cancel(id)

        def is_touched():
            job = queue.peek(id)
            return job.state == "reserved" and job.running_for + job.left > job.ttr + 0.5

        id = put_order(site, 0, seconds=3600, ttr=3)
        wait_until(is_touched, "a touch")
        queue.cancel(id)
        assert queue.wait(id, WAIT_S).outcome == "cancelled"

        id = put_order(site, 0, seconds=1)
        wait_until(lambda: not queue.stats("shop.orders").ready, "the reservation")
        worker.process.send_signal(signal.SIGTERM)
        worker.wait()
        check_orders(site, [id])


#: A handler whose body is the text of the job.
EVALUATING_HANDLER = "async function handle(job, signal) {\n  return eval(job.body);\n}\n"
#: The jobs of that handler that succeed, with their results.
RESULTS = {"({ a: 1 })": '{"a":1}', "undefined": "", "7": "7", "'👍'[0]": "\ufffd"}
RESULTS |= {"1n": "", "'x'.repeat(1e7)": ""}  # not JSON, and too large
#: The jobs that fail, with a part of their errors.
ERRORS = {
    "JSON.parse('👍 thanks')": "SyntaxError",
    "throw new Error('x'.repeat(1e7))": "xxx",
    "throw Object.create(null)": "null prototype",
    "throw undefined": "undefined",
}


def test_node_worker_survives_any_outcome_of_its_handler(site):
    require("node")
    source = HTTP_WORKER.replace("shop.orders", "shop.outcomes")
    site.save("any.mjs", re.sub(r"(?ms)^async function handle.*?^}\n", EVALUATING_HANDLER, source))
    queue = site.queue
    queue.set_policy("shop.outcomes", {"retain_s": 600, "max_attempts": 1})
    ids = {body: queue.put("shop.outcomes", body) for body in [*ERRORS, *RESULTS]}
    address = f"https://{site.find_address(1, 'http')}"
    with site.start("exec node any.mjs", RAFTD_HTTP=address) as worker:
        for body, result in RESULTS.items():
            assert queue.wait(ids[body], WAIT_S).text == result
        assert worker.process.poll() is None
    for body, error in ERRORS.items():
        assert error in queue.peek(ids[body]).error


@pytest.mark.parametrize("program", ["node worker.mjs", "php worker.php"])
def test_worker_survives_a_rejected_reserve(site, program):
    require_php("Pheanstalk") if program.startswith("php") else require("node")
    site.use_proxy()
    command, name = program.split()
    site.save(f"other-{name}", (site.directory / name).read_text().replace("shop.", "other."))
    proxy = f"http://127.0.0.1:{site.http_port}"
    with site.start(f"exec {command} other-{name}", RAFTD_HTTP=proxy, RAFTD_URL="") as worker:

        def count_errors():
            assert worker.process.poll() is None, worker.output
            return len(re.findall("reconnecting:|Error: POST", worker.output))

        wait_until(lambda: count_errors() >= 2, "the second error")


def test_webhook_receives_each_job_until_it_succeeds(site):
    require("curl")
    received = []

    class Hook(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            received.append((body, self.headers["Content-Type"], self.headers["Idempotency-Key"]))
            self.send_response({1: 500, 2: 302}.get(len(received), 200))
            self.send_header("Location", "/login")
            self.end_headers()
            self.wfile.write(b"thanks")

    site.queue.set_policy("shop.hooks", {"retain_s": 600, "backoff": [0]})
    with ExitStack() as stack:
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Hook))
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        stack.callback(server.shutdown)
        commands = find_commands("raftd work --tube shop.hooks")
        for command, has_key in zip(commands, (False, True), strict=True):
            received.clear()
            id = site.queue.put("shop.hooks", '{"order": 18}')
            local = command.replace(
                "https://shop.example", f"http://127.0.0.1:{server.server_port}"
            )
            with site.start(f"exec {local}") as worker:
                result = site.queue.wait(id, WAIT_S)
                worker.process.send_signal(signal.SIGTERM)
                worker.wait()
            assert (result.outcome, result.attempts, result.text) == ("done", 2, "thanks")
            key = str(id) if has_key else None
            assert received == [(b'{"order": 18}', "application/json", key)] * 3


def test_workers_behind_the_proxy_finish_all_jobs_in_a_rolling_restart(site):
    require("node")
    require_php("Pheanstalk")
    site.use_proxy()
    ids, count = [], 20
    proxy = f"http://127.0.0.1:{site.http_port}"
    with (
        site.start("exec node worker.mjs", RAFTD_HTTP=proxy, RAFTD_URL=""),
        site.start("exec php worker.php") as php,
    ):
        for node in HOSTS:
            numbers = range(len(ids), len(ids) + count)
            ids += [put_order(site, number, seconds=0.02, ttr=10) for number in numbers]
            site.cluster.running.pop(node).stop()
            site.cluster.start(node)
            site.complete(f"php put.php {' '.join(name_jobs(numbers))}")
            site.cluster.wait_for_followers()
            site.wait_for_proxy(*HOSTS)
        check_orders(site, ids)
        check_php_jobs(site, "shop.mail", php, len(ids))


def test_node_and_php_workers_finish_all_jobs_while_the_leader_is_killed(site):
    require("node")
    require_php("Illuminate/Events", *(library for library, _, _ in PHP.values()))
    site.use_proxy()
    leader, count = site.cluster.leader(), 60
    tubes = ["shop.orders", *PHP]

    def put_jobs(numbers):
        for _, command, _ in PHP.values():
            site.complete(f"{command} {' '.join(name_jobs(numbers))}")
        return [put_order(site, number, seconds=0.01, ttr=10) for number in numbers]

    for tube in tubes:
        site.queue.declare(tube)
        site.queue.pause(tube)
    ids = put_jobs(range(count))
    with ExitStack() as stack:
        # Connect all workers to the leader: the proxy does not use nodes that are draining.
        with site.drain(*HOSTS.keys() - {leader}):
            site.wait_for_proxy(leader)
            stack.enter_context(start_node_worker(site, first=leader))
            workers = {tube: stack.enter_context(site.start(PHP[tube][2])) for tube in PHP}
            holder = stack.enter_context(closing(site.connect()))
            holder.ask(b"use shop.held")
            held = holder.put(b"held", ttr=3600)
            holder.ask(b"watch shop.held")
            assert holder.reserve() == (held, b"held")
            wait_until(lambda: all(map(site.count_waiting, tubes)), "all workers")
        site.wait_for_proxy(*HOSTS)
        for tube in tubes:
            site.queue.resume(tube)
        site.cluster.kill(leader)
        ids += put_jobs(range(count, count + 10))

        with pytest.raises(Closed):
            holder.delete(held)
        check_orders(site, ids)
        for tube, worker in workers.items():
            check_php_jobs(site, tube, worker, len(ids))
        wait_until(lambda: site.queue.peek(held).state == "ready", "the release of a job")
        assert site.queue.peek(held).attempts == 1


def test_proxy_closes_connections_to_nodes_that_are_not_ready(site):
    site.use_proxy()
    with closing(site.connect()) as client:
        client.ask(b"watch shop.idle")
        with site.drain(*HOSTS):
            with pytest.raises(Closed):
                client.reserve()
            site.wait_for_proxy()
            assert fetch_status(site.http_port, "/healthz") == 503
