"""The DNS server of a Kubernetes cluster that cannot reach the outside world."""

from socketserver import DatagramRequestHandler, UDPServer
from threading import Thread

from twisted.names import dns

DOMAIN = "cluster.local"


class _Query(DatagramRequestHandler):
    def handle(self):
        message = dns.Message()
        message.fromStr(self.rfile.read())
        (query,) = message.queries
        name = str(query.name)
        address = self.server.records.get(name)
        message.answer = message.recAv = 1
        if not name.endswith(f".{DOMAIN}"):
            message.rCode = dns.ESERVER
        elif address is None:
            message.rCode = dns.ENAME
        elif query.type == dns.A:
            message.answers = [dns.RRHeader(name, payload=dns.Record_A(address))]
        self.wfile.write(message.toStr())


class ClusterDns(UDPServer):
    """Serves `records`, which are addresses by name. Names outside the cluster get SERVFAIL."""

    def __init__(self, address, port=dns.PORT):
        super().__init__((address, port), _Query)
        self.records = {}
        Thread(target=self.serve_forever, daemon=True).start()


def format_search_list(namespace):
    """Return the search list of a pod, which ends with the domain of its Kubernetes node."""
    return f"{namespace}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN} nodes.example"
