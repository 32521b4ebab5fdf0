"""The application of `raftd example fastapi`, on PostgreSQL and on three nodes with TLS."""

import asyncio
import json
import os
import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from threading import Event
from uuid import uuid4

import pytest

from raftd.client import Client
from raftd.lab.bench.loaders.postgresql import USER
from raftd.lab.bench.servers.base import NotInstalled
from raftd.lab.bench.servers.postgresql import PostgresqlServer
from raftd.server.pki.authority import write
from raftd.testing.local_cluster import free_ports, wait_for
from tests.clusters.frameworks.harness import kill
from tests.clusters.secure import SecureCluster
from tests.support import forks
from tests.support.paths import ROOT

pytestmark = pytest.mark.load

WORKER = "raftd work shop:app --concurrency 10"
NODE_CLIENT = ROOT / "clients/node/dist/index.js"
NODE_PROGRAM = """
const queue = new (require(process.argv[1]).Client)();
queue.put("shop.build_report", { json: { days: 2 } })
  .then((id) => queue.wait(id, { timeoutMs: 60_000 }))
  .then((result) => console.log(result.text));
"""
RELAY = """
import asyncio, os, asyncpg

async def relay():
    async with asyncpg.create_pool(os.environ["DATABASE_URL"]) as pool, AsyncClient() as queue:
        await Outbox(pool, queue).send_all()

asyncio.run(relay())
"""


class Shop:
    """The files of the example, its database, and its processes."""

    def __init__(self, directory, stack):
        self.directory, self.stack = directory / "shop", stack
        asyncpg = pytest.importorskip("asyncpg", reason="requires pip install '.[example]'")
        forks.run("raftd", "example", "fastapi", "--out", "shop", cwd=directory).check_returncode()
        try:
            ((host, port),) = stack.enter_context(PostgresqlServer(None)).addresses
        except NotInstalled as missing:
            pytest.skip(str(missing))
        self.env = os.environ | {"DATABASE_URL": f"postgresql://{USER}@{host}:{port}/postgres"}
        self.env["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), self.env["PATH"]])
        self.run = stack.enter_context(asyncio.Runner(loop_factory=asyncio.new_event_loop)).run
        self.database = self.run(asyncpg.connect(self.env["DATABASE_URL"]))
        stack.callback(lambda: self.run(self.database.close()))
        self.run(self.database.execute((self.directory / "schema.sql").read_text()))

    def query(self, sql, *arguments):
        return [row[0] for row in self.run(self.database.fetch(sql, *arguments))]

    def start(self, line, **variables):
        place = {"cwd": self.directory, "env": self.env | variables, "start_new_session": True}
        self.stack.callback(kill, process := subprocess.Popen(shlex.split(line), **place))
        return process

    def start_web(self):
        import httpx2

        (port,) = free_ports(1)
        self.start(f"uvicorn web:api --port {port} --log-level warning")
        web = httpx2.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False)
        self.stack.enter_context(web)

        def is_ready():
            with suppress(httpx2.TransportError):
                return web.get("/openapi.json").is_success

        wait_for(is_ready, 60, "the web application")
        return web


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    with ExitStack() as stack:
        shop = Shop(tmp_path_factory.mktemp("example"), stack)
        shop.cluster = cluster = SecureCluster(tmp_path_factory.mktemp("cluster"), 3)
        write(cluster.files / "ca.key", cluster.authority.key_pem, is_secret=True)
        stack.enter_context(cluster).leader()
        for line in "init tester", "user add shop --role tasks --out shop":
            added = forks.run("raftd", *line.split(), "--url", cluster.url(), cwd=cluster.directory)
        shop.env["RAFTD_URL"] = shlex.split(re.search("export RAFTD_URL=(.*)", added.stdout)[1])[0]
        shop.queue = stack.enter_context(Client(shop.env["RAFTD_URL"]))
        yield shop


def test_its_own_tests_pass(shop):
    plugins = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "raftd.testing"}
    assert shop.start("pytest -q", **plugins).wait(120) == 0
    shop.query("TRUNCATE orders, payments")


def test_exactly_the_committed_orders_run_through_failures(shop):
    web, worker, replies, is_over = shop.start_web(), shop.start(WORKER), {}, Event()
    shop.query("UPDATE stock SET quantity = 900000")

    def place_orders():
        while not is_over.wait(0.02):
            quantity = 1 if len(replies) % 3 else 1_000_000  # which is rolled back
            order = {"id": str(id := uuid4()), "email": "ada@example.com", "quantity": quantity}
            replies[id] = web.post("/orders", json=order).status_code

    def count(table):
        return shop.query(f"SELECT count(*) FROM {table}")[0]

    def wait_for_payments():
        target = count("payments") + 10
        wait_for(lambda: count("payments") >= target, 60, "further payments")

    with ThreadPoolExecutor() as pool:
        customer = pool.submit(place_orders)
        try:
            for kills_leader in False, True, False:
                wait_for_payments()
                shop.query("BEGIN")
                shop.query("LOCK payments")  # so that each failure interrupts running tasks
                wait_for(lambda: shop.queue.stats("shop.charge").reserved >= 5, 60, "running jobs")
                if kills_leader:
                    shop.cluster.kill(shop.cluster.leader())
                else:
                    kill(worker)
                    worker = shop.start(WORKER)
                shop.query("ROLLBACK")
            wait_for_payments()
        finally:
            is_over.set()
        customer.result()

    assert set(replies.values()) == {201, 409}
    committed = {id for id, status in replies.items() if status == 201}
    wait_for(lambda: shop.queue.stats("shop.send_receipt").deletes >= len(committed), 90)
    wait_for(lambda: not count("outbox"), 90, "an empty outbox")
    assert set(shop.query("SELECT id FROM orders")) == committed
    assert set(shop.query("SELECT order_id FROM payments")) == committed
    assert shop.queue.stats("shop.send_receipt").total_jobs == len(committed)
    assert not shop.queue.stats("shop.charge").buried

    # A web process has crashed after its commit, and an earlier row is too large for a job.
    order = json.dumps({"order": {"id": str(id := uuid4()), "email": "a@b", "quantity": 1}})
    for body in b"x" * (2 << 20), order.encode():
        shop.query("INSERT INTO outbox VALUES ($1, 'shop.charge', $2)", uuid4(), body)
    assert shop.queue.wait(shop.queue.run_schedule("shop.sweep_outbox"), 60).outcome == "done"
    wait_for(lambda: id in shop.query("SELECT order_id FROM payments"), 60, "the payment")
    assert shop.query("DELETE FROM outbox RETURNING length(body)") == [2 << 20]

    report = web.post("/reports", params={"days": 10_000}).json()
    wait_for(lambda: "day " in web.get(f"/reports/{report}").json()["progress_text"], 60)
    shop.queue.cancel(report)
    assert shop.queue.schedule("shop.delete_old_orders").schedule.zone == "Europe/Berlin"
    kill(worker)


@pytest.mark.parametrize(("step", "jobs"), [("self.queue.put", 0), ("self.pool.execute", 1)])
def test_outbox_puts_one_job_although_the_relay_crashes(shop, step, jobs):
    tube, relay = f"shop.relayed{jobs}", shop.directory / "relay.py"
    source = (shop.directory / "outbox.py").read_text() + RELAY
    shop.query("INSERT INTO outbox VALUES ($1, $2, 'order 7')", uuid4(), tube)
    relay.write_text(source.replace(f"await {step}", f"os._exit(9); await {step}"))
    assert shop.start("python relay.py").wait(60) == 9
    assert len(list(shop.queue.find(tube))) == jobs
    relay.write_text(source)
    assert shop.start("python relay.py").wait(60) == 0
    assert [job.body for job in shop.queue.find(tube)] == [b"order 7"]
    assert shop.query("SELECT key FROM outbox") == []


def test_wrong_database_stops_the_worker(shop):
    wrong = shop.env["DATABASE_URL"].replace(f"{USER}@", "stranger@")
    assert shop.start(WORKER, DATABASE_URL=wrong).wait(60) == 3


@pytest.mark.skipif(not NODE_CLIENT.exists(), reason="needs `npm run build` in clients/node")
def test_node_js_reads_a_result_and_watchfiles_reloads_the_worker(shop):
    def call():
        command = ["node", "--eval", NODE_PROGRAM, NODE_CLIENT]
        return json.loads(subprocess.check_output(command, env=shop.env, timeout=90))

    source = shop.directory / "shop.py"
    line = f'watchfiles --filter python "{WORKER}"'
    assert line in source.read_text()
    watcher = shop.start(line)
    assert len(call()["daily_totals"]) == 2
    source.write_text(source.read_text().replace("daily_totals", "totals"))
    wait_for(lambda: "totals" in call(), 60, "the new code")
    kill(watcher)
