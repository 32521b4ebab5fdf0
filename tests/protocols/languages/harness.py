"""The examples of the guide, and a secure cluster with HAProxy to run them against."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from raftd.client import Client
from raftd.server.pki.authority import write
from raftd.testing.local_cluster import free_ports, wait_for
from tests.clusters.frameworks.harness import WAIT_S, kill
from tests.clusters.harness import Closed, LineClient
from tests.clusters.membership.cluster_dns import DOMAIN, ClusterDns
from tests.clusters.secure import SecureCluster
from tests.documents.shell import find_examples
from tests.support import forks
from tests.support.paths import ROOT

HERE = Path(__file__).parent
PAGES = ("docs/applications/languages.md", "docs/reference/language-examples.md")
GUIDE = "\n".join((ROOT / page).read_text() for page in PAGES)
HTTP_WORKER = (HERE / "worker.mjs").read_text()
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin"
HOSTS = {1: "a", 2: "b", 3: "c"}
#: The proxy has these servers for each node, and checks each of them at different times.
_SERVERS = [
    f"{name}/{kind}" for name in ("beanstalkd", "http", "client") for kind in ("node", "fixed")
]
_OWN_MOUNTS = ["unshare", "--map-root-user", "--mount"]


def require(*programs):
    if missing := [name for name in programs if not shutil.which(name, path=PATH)]:
        pytest.skip(f"needs {', '.join(missing)}")


def find_block(text):
    """Return the only code block of the guide that contains `text`."""
    blocks = re.findall(r"(?ms)^```\w+\n(.*?)^```", GUIDE)
    (block,) = (block for block in blocks if text in block)
    return block


def find_commands(*beginnings):
    commands = (example.command for example in find_examples(GUIDE))
    return [command for command in commands if command.startswith(beginnings)]


def wait_until(condition, description, timeout_s=WAIT_S):
    return wait_for(condition, timeout_s, description, interval_s=0.05)


def fetch_status(port, path):
    """Return the status of a GET request, or None if the port is closed."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        try:
            connection.request("GET", path)
            return connection.getresponse().status
        except ConnectionError:
            return None


class Program:
    """A shell command in the background, whose output goes to a file."""

    def __init__(self, command, log, environment, stdin=subprocess.DEVNULL):
        self.log = log
        with log.open("w") as output:
            self.process = subprocess.Popen(
                ["bash", "-c", command],
                cwd=log.parent,
                env=os.environ | {"PATH": PATH, "no_proxy": "*", **environment},
                stdin=stdin,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    @property
    def output(self):
        return self.log.read_text()

    def wait(self):
        assert self.process.wait(WAIT_S) == 0, self.output


class Deployment:
    """Three nodes with TLS and users, and the files and the proxy of the user `shop`."""

    def __init__(self, directory, stack):
        self.directory = directory
        self.cluster = cluster = SecureCluster(directory, len(HOSTS))
        write(cluster.files / "ca.key", cluster.authority.key_pem, is_secret=True)
        for node, host in HOSTS.items():
            cluster.certify(node, hosts=[host])
            cluster.addresses[node]["health"] = free_ports(1)[0]
        self._configure(stack)
        cluster.write_config(cluster.config, cluster.addresses)
        stack.enter_context(cluster).wait_for_followers()
        self.run("raftd init tester")
        self.run("raftd token create tester tests --out tester.token")
        self.operator_token = (directory / "tester.token").read_text().strip()
        self.url = self.add_user(*find_commands("raftd user add"))
        (directory / "shop/shop.pem.key").symlink_to("shop.key")
        self.queue = stack.enter_context(Client(cluster.url()))
        self.line_port, self.http_port = free_ports(2)
        self._stack = stack
        self._started = 0
        self._proxy = None

    def _configure(self, stack):
        """Change the cluster before its nodes start."""

    def run(self, command):
        """Run a `raftd` command as the operator, and return its output."""
        result = forks.run(*shlex.split(command), "--url", self.cluster.url(), cwd=self.directory)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def add_user(self, command):
        """Return the URL that the command prints."""
        return shlex.split(re.search("export RAFTD_URL=(.*)", self.run(command))[1])[0]

    @contextmanager
    def start(self, command, **environment):
        """Run a command until the block ends. pytest shows its output if the test fails."""
        self._started += 1
        log = self.directory / f"program-{self._started}.log"
        program = Program(command, log, {"RAFTD_URL": self.url, **environment})
        try:
            yield program
        finally:
            kill(program.process)
            print(f"$ {command}\n{program.output[-3000:]}")

    def complete(self, command):
        with self.start(command) as program:
            program.wait()

    def save(self, name, text):
        """Write an example, with the port of the proxy."""
        (self.directory / name).write_text(text.replace("11300", str(self.line_port)))

    def find_address(self, node, listener):
        return "{}:{}".format(*self.cluster.address(node, listener))

    def configure_proxy(self, line_port, http_port, domain="", dns_port=None, client=""):
        """Write the shipped configuration with other addresses and paths. Return its file.

        With a `domain`, the proxy must resolve the nodes' names in it. `client` is the address of
        the proxy's listener for the client protocol.
        """
        text = (ROOT / "conf/haproxy.cfg").read_text()
        changes = {
            "/etc/haproxy": self.directory,
            "127.0.0.1:11300": f"127.0.0.1:{line_port}",
            "127.0.0.1:11301": client or f"127.0.0.1:{free_ports(1)[0]}",
            "127.0.0.1:11303": f"127.0.0.1:{http_port}",
            "parse-resolv-conf": f"nameserver test 127.0.0.1:{dns_port or free_ports(1)[0]}",
            " port 11304": "",
        }
        for node, host in HOSTS.items():
            ports = self.cluster.addresses[node]
            name = f"{host}.{domain}" if domain else self.cluster.address(node, "line")[0]
            for listener, port in (("line", 11300), ("client", 11301), ("http", 11303)):
                changes[f'"${{NODE_{node}}}:{port}"'] = (
                    f"{name}:{ports[listener]} port {ports['health']}"
                )
        if domain or os.geteuid() != 0:  # only root outside a namespace can change the user
            changes["    user haproxy\n    group haproxy\n"] = ""
        pattern = "|".join(map(re.escape, changes))
        assert set(re.findall(pattern, text)) == set(changes)
        path = self.directory / f"haproxy-{line_port}.cfg"
        path.write_text(re.sub(pattern, lambda found: str(changes[found[0]]), text))
        return path

    @contextmanager
    def start_resolving_proxy(self, hosts=""):
        """Run another proxy. Yield its HTTP port, and the records of its only DNS server.

        `hosts` is the text of its /etc/hosts.
        """
        require("haproxy", "unshare")
        if subprocess.run([*_OWN_MOUNTS, "true"], capture_output=True).returncode:
            pytest.skip("needs permission to create user namespaces")
        line_port, http_port = free_ports(2)
        (self.directory / "hosts").write_text(hosts)
        (self.directory / "nsswitch.conf").write_text("hosts: files\n")
        with ClusterDns("127.0.0.1", 0) as dns, ExitStack() as stack:
            stack.callback(dns.shutdown)
            path = self.configure_proxy(line_port, http_port, DOMAIN, dns.server_address[1])
            script = (
                "mount --bind hosts /etc/hosts && mount --bind nsswitch.conf /etc/nsswitch.conf && "
                f"exec haproxy -db -f {path}"
            )
            stack.enter_context(self.start(shlex.join(["exec", *_OWN_MOUNTS, "sh", "-c", script])))
            yield http_port, dns.records

    def use_proxy(self):
        """Start HAProxy unless it is running, and wait until it uses all nodes."""
        require("haproxy")
        if self._proxy is None:
            path = self.configure_proxy(self.line_port, self.http_port)
            self._proxy = self._stack.enter_context(self.start(f"exec haproxy -db -f {path}"))
        self.wait_for_proxy(*HOSTS)

    def wait_for_proxy(self, *nodes):
        """Wait until the proxy uses exactly these nodes."""

        def uses_nodes():
            assert self._proxy.process.poll() is None, self._proxy.output
            states = dict(re.findall(r"Server (\S+) is (UP|DOWN)", self._proxy.output))
            down = {name for name, state in states.items() if state == "DOWN"}
            expected = {f"{name}-{node}" for name in _SERVERS for node in HOSTS.keys() - nodes}
            return down == expected and {self._find_proxied_node() for _ in nodes} == set(nodes)

        # The proxy still uses a node that has failed only one or two checks.
        wait_until(lambda: all(map(self._is_ready, nodes)), "ready nodes")
        wait_until(uses_nodes, f"a proxy that uses the nodes {nodes}")

    def _is_ready(self, node):
        return fetch_status(self.cluster.addresses[node]["health"], "/readyz") == 200

    def _find_proxied_node(self):
        """Return the node that a new connection to the proxy reaches, or 0."""
        try:
            with closing(self.connect()) as client:
                client.ask(f"auth tester {self.operator_token}".encode())
                return int(client.stats()["node"])
        except Closed:
            return 0

    def connect(self):
        return LineClient(self.line_port, WAIT_S)

    @contextmanager
    def drain(self, *nodes):
        with ExitStack() as stack:
            for node in nodes:
                self.cluster.signal(node, signal.SIGUSR1)
                stack.callback(self.cluster.signal, node, signal.SIGUSR1)
            yield

    def count_jobs(self, tube):
        stats = self.queue.stats(tube)
        return stats.ready + stats.reserved + stats.delayed + stats.buried if stats else 0

    def count_waiting(self, tube):
        stats = self.queue.stats(tube)
        return stats.waiting if stats else 0
