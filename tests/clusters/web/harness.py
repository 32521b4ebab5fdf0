"""HTTP requests to real nodes."""

import http.client

from prometheus_client.parser import text_string_to_metric_families

from tests.clusters.harness import ProcessCluster


def get(
    cluster: ProcessCluster, node: int, path: str, method: str = "GET"
) -> tuple[int, str, bytes]:
    connection = http.client.HTTPConnection(*cluster.address(node, "http"), timeout=5)
    connection.request(method, path)
    response = connection.getresponse()
    return response.status, response.getheader("Content-Type"), response.read()


def get_metrics(
    cluster: ProcessCluster, node: int
) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    status, kind, text = get(cluster, node, "/metrics")
    assert (status, kind.split(";")[0]) == (200, "text/plain")
    families = text_string_to_metric_families(text.decode())
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in families
        for sample in family.samples
    }
