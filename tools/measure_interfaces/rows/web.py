"""The HTTP API, and the requests of the dashboard."""

from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from itertools import batched
from typing import Any

import msgspec

from raftd.common.errors import LocalError
from raftd.lab.bench.servers.processes import cpu_time_s
from tools.measure_interfaces.rows.clients import CONSUME, NODE, put_many
from tools.measure_interfaces.rows.commands import add_tubes
from tools.measure_interfaces.rows.typed_tasks import list_jobs
from tools.measure_interfaces.setup import TIMEOUT_S, Row, Setup

_PUTS = 1_500
_REQUESTS = 10


def _connect(setup: Setup) -> HTTPConnection:
    return HTTPConnection(*setup.node.cluster.address(1, "http"), timeout=TIMEOUT_S)


def _request(connection: HTTPConnection, path: str, body: object = None) -> Any:
    """Send a GET, or a POST with `body`. Return the reply, or the first event of a stream."""
    data = None if body is None else msgspec.json.encode(body)
    connection.request("POST" if data else "GET", path, data, {"Content-Type": "application/json"})
    response = connection.getresponse()
    if response.status >= 300:
        raise LocalError(f"{path} failed: {response.read()!r}")
    if "event-stream" in response.headers["Content-Type"]:
        with closing(connection):
            return next(line for line in response if line.startswith(b"data: "))
    return msgspec.json.decode(response.read())


def _put_from_clients(function: str, setup: Setup, clients: int) -> float:
    """Return the CPU time of the node alone."""
    url = "http://{}:{}/v1/tubes/orders/jobs".format(*setup.node.cluster.address(1, "http"))
    (pid,) = setup.node.processes()
    setup.call(NODE, function, clients, clients, url)  # connect
    before_s = cpu_time_s(pid)
    setup.call(NODE, function, clients, _PUTS, url)
    return cpu_time_s(pid) - before_s


def _put_arrays(connection: HTTPConnection, setup: Setup, size: int) -> None:
    for orders in batched(setup.list_orders(size), 1_000, strict=False):
        _request(
            connection, "/v1/tubes/orders/jobs", [{"json": {"order": each}} for each in orders]
        )


def _reserve_and_finish(connection: HTTPConnection, setup: Setup, size: int) -> None:
    while jobs := _request(connection, "/v1/reserve", {"tubes": ["orders"], "count": 64})["jobs"]:
        ids = [{"id": job["id"], "token": job["token"]} for job in jobs]
        _request(connection, "/v1/jobs/finish", {"jobs": ids})


def _read_pages(connection: HTTPConnection, path: str) -> None:
    page = _request(connection, path)
    while "/v1/" in path and page["more"]:
        page = _request(connection, f"{path}&after={page['after']}")


def _put(setup: Setup, size: int) -> float:
    with closing(_connect(setup)) as connection:
        return setup.time(lambda: _put_arrays(connection, setup, size))


def _consume(setup: Setup, size: int) -> float:
    setup.fill("orders", size)
    with closing(_connect(setup)) as connection:
        return setup.time(lambda: _reserve_and_finish(connection, setup, size))


def _search(setup: Setup, size: int) -> float:
    setup.once(Setup.fill, tube := f"orders-{size}", size)
    with closing(_connect(setup)) as connection:
        return setup.time(lambda: _read_pages(connection, f"/v1/tubes/{tube}/search?limit=200"))


def _load_view(path: str, setup: Setup, tubes: int) -> float:
    """Measure a request of the dashboard, with 20 jobs in each tube, and a running job."""
    setup.once(add_tubes, tubes, 20 * tubes)
    setup.once(_reserve)
    with closing(_connect(setup)) as connection:
        return setup.time(lambda: [_read_pages(connection, path) for _ in range(_REQUESTS)])


def _reserve(setup: Setup) -> None:
    setup.fill("mail", 20, ttr=3600)
    setup.queue.reserve("mail")


def _compare_view(name: str, path: str) -> Row:
    way = partial(_load_view, path)
    return Row(f"dashboard.{name}", way, "50 tubes", lambda setup, _: way(setup, 50), 200, "tubes")


ROWS = [
    Row(
        "http.put",
        partial(_put_from_clients, "postFromClients"),
        "Node.js's client; node only",
        partial(_put_from_clients, "putFromClients"),
        32,
        "clients",
        2.5,
    ),
    Row("http.put.array", _put, "put_many", put_many, 300),
    Row("http.consume", _consume, "Client.jobs", CONSUME, 300),
    Row("http.search", _search, "Client.find", list_jobs, 300),
    _compare_view("summary", "/summary?limit=50&sort=ready"),
    _compare_view("tube", "/summary?tube=mail"),
    _compare_view("reserved", "/v1/tubes/mail/jobs?state=reserved&limit=50"),
    _compare_view("search", "/v1/tubes/mail/search?body=tea&limit=50"),
]
