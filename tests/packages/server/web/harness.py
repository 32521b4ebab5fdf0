"""The HTTP API of a simulated node."""

from raftd.lab.sim.cluster import SimCluster
from raftd.server.listeners.context import ServerContext
from raftd.server.web.metrics import NodeCollector
from tests.packages.server.node.harness import follower, started
from tests.packages.server.web.calls import FakeCall, begin, router_of

PUT = "/v1/tubes/t/jobs"


class Listener:
    def __init__(self, cluster: SimCluster, node: int) -> None:
        self.cluster, self.node, self.context = cluster, cluster[node], ServerContext()
        self.router = router_of(self.node, cluster.processes[node].store._clock, self.context)

    def begin(
        self, method: str, path: str, body: object = None, headers: dict[str, str] | None = None
    ) -> FakeCall:
        call = FakeCall(method, path, body, headers)
        begin(call, self.router.handles)
        return call

    def complete(self, *args: object) -> FakeCall:
        """Send a request, wait for the response and return the call."""
        call = self.begin(*args)
        assert self.cluster.run(10_000, lambda: call.response is not None)
        return call

    def request(self, *args: object) -> tuple[int, object]:
        """Return the status and the value of the response."""
        return self.complete(*args).response

    def problem(self, *args: object) -> tuple[int, str]:
        """Return the status and the name of the problem in the response."""
        call = self.complete(*args)
        return call.response[0], call.problem_name

    def reserve(self, is_sent: bool = True, **options: object) -> list[dict]:
        """Reserve jobs. `has_left` is whether the client receives the response."""
        call = self.complete("POST", "/v1/reserve", {"tubes": ["t"], **options})
        assert call.response[0] == 200
        call.on_sent(is_sent)
        self.cluster.run(200)
        return call.response[1]["jobs"]


def create_listener() -> tuple[SimCluster, Listener]:
    cluster = started()
    return cluster, Listener(cluster, follower(cluster))


def scrape(node, name: str) -> dict[str, float]:
    """Return the values of a metric by label value."""
    return {
        " ".join(sample.labels.values()): sample.value
        for family in NodeCollector(node, ServerContext()).collect()
        for sample in family.samples
        if sample.name == f"raftd_{name}"
    }


def get(listener: Listener, path: str) -> dict:
    status, value = listener.request("GET", f"/v1/{path}")
    assert status == 200, value
    return value


def put(listener: Listener, tube: str = "t", **fields: object) -> int:
    return listener.request("POST", f"/v1/tubes/{tube}/jobs", {"body": "x", **fields})[1]["ids"][0]
