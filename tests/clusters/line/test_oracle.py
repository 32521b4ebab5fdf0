"""The line protocol compared with a real beanstalkd: both get the same bytes and must send the same
replies. raftd is reached directly, over TLS, and through HAProxy with the shipped configuration.

Job ids are mapped in order of appearance, and values that depend on time or the machine are masked.
ORACLE_STREAMS and ORACLE_START select the random streams (2,000 for a release). TLS and the proxy
do not interpret commands, so they get a twentieth of the streams.
"""

import os
import random
import re
import shutil
import socket
import ssl
import subprocess
from contextlib import ExitStack, suppress

import pytest

from raftd.protocol.connection.tls import TlsFiles
from raftd.testing.local_cluster import free_ports, wait_for
from tests.clusters.daemon.harness import try_connect
from tests.clusters.harness import LineClient, ProcessCluster
from tests.clusters.secure import SecureCluster
from tests.protocols.languages.harness import Deployment

BEANSTALKD = shutil.which("beanstalkd")
START = int(os.environ.get("ORACLE_START", "1"))
STREAMS = int(os.environ.get("ORACLE_STREAMS", "40"))
#: Statistics that only raftd has, in any reply: they are excluded from the comparison.
RAFTD_ONLY_KEYS = ("node", "role", "term", "leader", "commit-index", "applied-index", "nodes")
_OUR_LINES = re.compile(rb"^(%b): .*\n" % "|".join(RAFTD_ONLY_KEYS).encode(), re.MULTILINE)
MASKED = re.compile(rb"^(age|time-left|pause-time-left|file): .*$", re.MULTILINE)
#: beanstalkd quotes these names since 1.13.
QUOTED = re.compile(rb'^(tube|name): "(.*)"$', re.MULTILINE)

pytestmark = [
    pytest.mark.extended,
    pytest.mark.slow,
    pytest.mark.skipif(
        BEANSTALKD is None,
        reason="beanstalkd is not installed, so there is nothing to compare (Debian: beanstalkd)",
    ),
]


class Server:
    """One of the two servers, with its connections and its job ids for a stream."""

    def __init__(self, port: int, tls: TlsFiles | None = None) -> None:
        self.port = port
        self.tls = tls
        self.connections: dict[int, LineClient] = {}
        self.ids: list[int] = []
        #: The connection for `clean_up`. It stays open, because a later test would see it close.
        self.cleaner: LineClient | None = None

    def connect(self) -> LineClient:
        return LineClient(self.port, tls=self.tls)

    def send_and_close(self, data: bytes, has_alert: bool, reads: bool = True) -> bytes:
        """Send the data on a new connection, and close it without waiting for a reply.

        With `reads`, close only this side, and return the replies. With `has_alert`, TLS sends its
        closing alert in the same segment as the data.
        """
        incoming, outgoing, tls = ssl.MemoryBIO(), ssl.MemoryBIO(), None
        with socket.create_connection(("127.0.0.1", self.port), timeout=10) as client:
            if self.tls is not None:
                tls = self.tls.context().wrap_bio(incoming, outgoing, server_hostname="localhost")
                while not tls.version():
                    try:
                        tls.do_handshake()
                    except ssl.SSLWantReadError:
                        client.sendall(outgoing.read())
                        incoming.write(client.recv(1 << 16))
                tls.write(data)
                if has_alert:
                    with suppress(ssl.SSLWantReadError):
                        tls.unwrap()
                data = outgoing.read()
            client.sendall(data)
            if not reads:
                return b""
            client.shutdown(socket.SHUT_WR)
            received = b"".join(iter(lambda: client.recv(4096), b""))
        if tls is None:
            return received
        incoming.write(received)
        received = b""
        with suppress(ssl.SSLZeroReturnError):
            while part := tls.read():
                received += part
        return received

    def connection(self, number: int) -> LineClient:
        if number not in self.connections:
            self.connections[number] = self.connect()
        return self.connections[number]

    def close(self) -> None:
        for client in self.connections.values():
            client.close()
        self.connections.clear()

    def request(self, number: int, text: bytes) -> bytes:
        """Send a command and return the reply.

        <k> stands for the id of the k-th job of this stream.
        """

        def get_id(match: re.Match[bytes]) -> bytes:
            index = int(match[1])
            return b"%d" % (self.ids[index] if index < len(self.ids) else 10**15 + index)

        client = self.connection(number)
        client.send(re.sub(rb"<(\d+)>", get_id, text))
        return self.read_reply(client)

    def read_reply(self, client: LineClient) -> bytes:
        line = client.read_line()
        words = line.split(b" ")
        if words[0] == b"INSERTED":
            self.ids.append(int(words[1]))
            return b"INSERTED <%d>" % (len(self.ids) - 1)
        if words[0] in (b"RESERVED", b"FOUND"):
            body = client.read_body(int(words[2]))
            return b"%b <%d> %b\n%b" % (words[0], self.ids.index(int(words[1])), words[2], body)
        if words[0] == b"OK":
            size = int(words[1])
            text = client.read_body(size)
            if b"\nid: " in text and b"\ntube: " in text:
                id = int(re.search(rb"\nid: (\d+)", text)[1])
                text = text.replace(b"id: %d" % id, b"id: <%d>" % self.ids.index(id))
            if b"\n- " in text:
                # raftd keeps the order of insertion; beanstalkd moves the last item to a removed
                # position
                return b"OK %d\n" % size + b"\n".join(sorted(text.split(b"\n")))
            masked = MASKED.sub(rb"\1: -", _OUR_LINES.sub(b"", text))
            return b"OK\n" + QUOTED.sub(rb"\1: \2", masked)
        return line


@pytest.fixture
def servers(running_servers):
    """Return both servers, and delete jobs and connections afterwards."""
    yield running_servers
    clean_up(running_servers)


def start_raftd(route: str, directory, stack: ExitStack) -> Server:
    if route == "proxy":
        site = Deployment(directory, stack)
        site.run("raftd grant shop put,work,read,manage '*'")
        site.queue.close()
        site.use_proxy()
        return Server(site.line_port)
    cluster = stack.enter_context(
        (SecureCluster if route == "tls" else ProcessCluster)(directory, 1)
    )
    cluster.client(1).close()
    return Server(cluster.addresses[1]["line"], cluster.tls)


@pytest.fixture(
    scope="module",
    params=["plain", *(pytest.param(name, marks=pytest.mark.load) for name in ("tls", "proxy"))],
)
def running_servers(request, tmp_path_factory):
    (port,) = free_ports(1)
    command = [BEANSTALKD, "-l", "127.0.0.1", "-p", str(port)]
    with ExitStack() as stack:
        beanstalkd = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
        stack.callback(beanstalkd.kill)
        raftd = start_raftd(request.param, tmp_path_factory.mktemp("oracle"), stack)
        wait_for(lambda: try_connect(port), description="beanstalkd").close()
        servers = Server(port), raftd
        yield servers
        for server in servers:
            if server.cleaner is not None:
                server.cleaner.close()


def request_both(servers, number: int, text: bytes) -> bytes:
    """Send a command to both servers, and assert that the replies are equal."""
    expected, actual = (server.request(number, text) for server in servers)
    assert actual == expected, f"connection {number} sent {text!r}"
    return actual


def clean_up(servers) -> None:
    """Delete the jobs of the stream and close all connections."""
    for server in servers:
        server.close()
        cleaner = server.cleaner = server.cleaner or server.connect()
        assert cleaner.ask(b"use default") == b"USING default"
        wait_for(
            lambda cleaner=cleaner: _count_connections(cleaner) == 1,
            description="the end of the connections",
        )
        for id in server.ids:
            cleaner.ask(b"delete %d" % id)
        server.ids.clear()
        stats = cleaner.stats()
        assert [
            stats[f"current-jobs-{state}"] for state in ("ready", "reserved", "delayed", "buried")
        ] == ["0"] * 4


def _count_connections(client: LineClient) -> int:
    """Count the connections to all nodes. `stats` shows only the client's node, which can lag."""
    tubes = re.findall(rb"(?m)^- (.*)", _read_document(client, b"list-tubes"))
    stats = b"".join(_read_document(client, b"stats-tube " + tube) for tube in tubes)
    return sum(map(int, re.findall(rb"current-using: (\d+)", stats)))


def _read_document(client: LineClient, command: bytes) -> bytes:
    """Return the YAML in the reply to a command, or nothing if its subject does not exist."""
    if (reply := client.ask(command)) == b"NOT_FOUND":
        return b""
    return client.read_body(int(reply.removeprefix(b"OK ")))


# -- fixed streams -----------------------------------------------------------------------------

EXCHANGES = {
    "life of a job": [
        b"put 10 0 100 5\r\nhello\r\n",
        b"stats-job <0>\r\n",
        b"peek <0>\r\n",
        b"reserve\r\n",
        b"touch <0>\r\n",
        b"stats-job <0>\r\n",
        b"release <0> 5 0\r\n",
        b"reserve-job <0>\r\n",
        b"reserve-job <0>\r\n",
        b"bury <0> 7\r\n",
        b"stats-job <0>\r\n",
        b"peek-buried\r\n",
        b"kick 10\r\n",
        b"kick-job <0>\r\n",
        b"stats-job <0>\r\n",
        b"delete <0>\r\n",
        b"delete <0>\r\n",
        b"stats-job <0>\r\n",
    ],
    "delays": [
        b"put 1 100 100 1\r\na\r\n",
        b"put 1 50 100 1\r\nb\r\n",
        b"peek-delayed\r\n",
        b"peek-ready\r\n",
        b"kick-job <0>\r\n",
        b"kick 1\r\n",
        b"stats-tube default\r\n",
        b"reserve-with-timeout 0\r\n",
        b"release <0> 9 100\r\n",
        b"stats-job <0>\r\n",
        b"reserve-job <0>\r\n",
    ],
    "tubes": [
        b"use t1\r\n",
        b"list-tube-used\r\n",
        b"watch t2\r\n",
        b"watch t2\r\n",
        b"list-tubes-watched\r\n",
        b"list-tubes\r\n",
        b"ignore default\r\n",
        b"ignore t3\r\n",
        b"ignore t2\r\n",
        b"stats-tube t1\r\n",
        b"stats-tube t2\r\n",
        b"stats-tube default\r\n",
        b"stats-tube gone\r\n",
        b"pause-tube t1 100\r\n",
        b"pause-tube gone 1\r\n",
        b"stats-tube t1\r\n",
        b"pause-tubet1 0\r\n",
        b"stats-tube t1\r\n",
    ],
    "pauses": [
        b"put 1 0 100 1\r\na\r\n",
        b"pause-tube default 100\r\n",
        b"reserve-with-timeout 0\r\n",
        b"peek-ready\r\n",
        b"reserve-job <0>\r\n",
        b"pause-tube default 0\r\n",
    ],
    "errors": [
        line + b"\r\n"
        for line in (
            *(
                b"",
                b"nonsense",
                b"PUT 1 1 1 1",
                b"put",
                b"put 1 1 1",
                b"put 1 1 1 a",
                b"put -1 1 1 1",
                b"put 1 1 1 4294967296",
            ),
            *(
                b"peek",
                b"peek ",
                b"peek x",
                b"peek 1x",
                b"peek 0",
                b"peek-ready ",
                b"peek-readyx",
                b"peek-delayed 1",
                b"peek-buried x",
            ),
            *(b"reserve ", b"reserve x", b"reserve-with-timeout", b"reserve-job"),
            *(
                b"reserve-job x",
                b"reserve-job 1x",
                b"delete",
                b"delete ",
                b"delete -1",
                b"delete 1 ",
                b"delete 18446744073709551616",
            ),
            *(
                b"release",
                b"release 1",
                b"release 1 1",
                b"release 1 1 1 ",
                b"release 1 1 x",
                b"bury",
                b"bury 1",
                b"bury 1 x",
                b"bury 1 1 1",
            ),
            *(
                b"kick",
                b"kick ",
                b"kick x",
                b"kick -1",
                b"kick 10abc",
                b"kick +2",
                b"kick-job",
                b"kick-job x",
                b"kick-job 1 ",
            ),
            *(
                b"touch",
                b"touch x",
                b"touch 1 ",
                b"use",
                b"use ",
                b"use -x",
                b"use a b",
                b"use  a",
                b"use " + b"x" * 201,
                b"use " + b"x" * 200,
            ),
            *(
                b"watch",
                b"watch ",
                b"watch a b",
                b"ignore",
                b"ignore ",
                b"ignore default",
                b"statsx",
                b"stats ",
                b"stats-job",
                b"stats-job x",
            ),
            *(
                b"stats-tube",
                b"stats-tube ",
                b"stats-tube a b",
                b"list-tubesx",
                b"list-tubes ",
                b"list-tube-used x",
                b"list-tubes-watched x",
            ),
            *(
                b"pause-tube",
                b"pause-tube x",
                b"pause-tube x y",
                b"pause-tube default -1",
                b"pause-tube  default 0",
                b"pause-tube default 0 ",
            ),
            *(b"x" * 222, b"x" * 223, b"x" * 500, b"use a\0b", b"delete " + b"0" * 210 + b"1"),
        )
        if len(line) != 223  # a CRLF that is split at byte 224 blocks beanstalkd
    ],
    "bodies": [
        b"put 1 0 100 0\r\n\r\n",
        b"put 1 0 100 4\r\n\r\n\r\n\r\n",
        b"put 1 0 100 65535\r\n" + b"x" * 65_535 + b"\r\n",
        b"put 1 0 100 65536\r\n" + b"x" * 65_536 + b"\r\n",
        b"put  1  0  0100  1\r\na\r\n",
        b"put 1 0 0 1\r\na\r\n",
        b"stats-job <4>\r\n",
        b"peek <1>\r\n",
        b"put 4294967295 0 4294967295 1\r\na\r\n",
        b"stats-job <5>\r\n",
    ],
    "urgency": [
        b"put 1023 0 100 1\r\na\r\n",
        b"put 1024 0 100 1\r\nb\r\n",
        b"stats-tube default\r\n",
        b"reserve\r\n",
        b"reserve\r\n",
        b"stats-tube default\r\n",
        b"bury <1> 1\r\n",
        b"bury <0> 2\r\n",
        b"peek-buried\r\n",
        b"stats-tube default\r\n",
        b"kick 1\r\n",
        b"stats-tube default\r\n",
    ],
}


@pytest.mark.parametrize("name", EXCHANGES)
def test_fixed_streams_get_the_same_replies(servers, name):
    request_both(servers, 1, b"list-tube-used\r\n")
    for text in EXCHANGES[name]:
        request_both(servers, 1, text)


def test_waiting_reserve_gets_the_same_replies(servers):
    for server in servers:
        waiter, producer = server.connection(1), server.connection(2)
        waiter.send(b"watch a\r\n")
        assert server.read_reply(waiter) == b"WATCHING 2"
        waiter.send(b"reserve\r\nlist-tube-used\r\n")
        wait_for(
            lambda producer=producer: b"current-waiting: 1" in _get_tube_stats(producer),
            description="the wait",
        )
        assert server.request(2, b"put 1 0 100 1\r\na\r\n") == b"INSERTED <0>"
        assert server.read_reply(waiter) == b"RESERVED <0> 1\na"
        assert server.read_reply(waiter) == b"USING default"
        waiter.send(b"reserve-with-timeout 1\r\n")
        assert server.read_reply(waiter) == b"TIMED_OUT"


def _get_tube_stats(client: LineClient) -> bytes:
    return _read_document(client, b"stats-tube default")


@pytest.mark.parametrize("has_alert", [True, False])
def test_all_commands_before_a_half_close_get_replies(servers, has_alert):
    for server in servers:
        received = server.send_and_close(
            b"put 1 0 100 1\r\na\r\nuse t\r\nreserve\r\ndelete 999999999\r\nreserve\r\n"
            b"list-tube-used\r\n",
            has_alert=has_alert,
        )
        id = int(re.match(rb"INSERTED (\d+)", received)[1])
        assert received.startswith(
            b"INSERTED %d\r\nUSING t\r\nRESERVED %d 1\r\na\r\nNOT_FOUND\r\n" % (id, id)
        ), server.port
        server.ids.append(id)
        assert received.endswith(b"TIMED_OUT\r\nUSING t\r\n")


@pytest.mark.parametrize("has_alert", [True, False])
def test_commands_of_clients_that_close_without_reading_take_effect(servers, has_alert):
    for server in servers:
        for _ in range(5):
            server.send_and_close(b"put 1 0 100 1\r\na\r\n", has_alert, reads=False)
            client = server.connection(1)
            id, _ = client.reserve(timeout=10)
            assert client.ask(b"release %d 1 0" % id) == b"RELEASED"
            server.send_and_close(b"delete %d\r\n" % id, has_alert, reads=False)
            wait_for(
                lambda client=client: b"current-jobs-ready: 0" in _get_tube_stats(client),
                description="the deletion",
            )


def test_stats_have_the_same_keys_and_counts(servers):
    keys, values = [], []
    for server in servers:
        client = server.connect()
        client.ask(b"peek 999999999")  # a linearizable read, in case the client's node lags
        before = client.stats()
        for line in (
            b"use x",
            b"watch x",
            b"peek-ready",
            b"reserve-with-timeout 0",
            b"reserve-job 999999999",
            b"kick-job 999999999",
            b"kick 1",
        ):
            client.ask(line)
        id = client.put(b"body")
        client.ask(b"put 0 0 0 99999\r\n" + b"x" * 99_999)
        assert client.delete(id)
        after = client.stats()
        keys.append([key for key in after if key not in RAFTD_ONLY_KEYS])
        # connections of the previous test can end meanwhile
        counted = [
            key
            for key in after
            if key.startswith(("cmd-", "total-jobs", "current-")) and key != "current-connections"
        ]
        values.append({key: int(after[key]) - int(before[key]) for key in counted})
        client.close()
    assert keys[1] == keys[0]
    assert values[1] == values[0]


# -- random streams ----------------------------------------------------------------------------


def make_random_command(generator: random.Random, jobs: int) -> bytes:
    id = b"<%d>" % generator.randrange(max(1, jobs + 1))
    tube = generator.choice([b"default", b"a", b"b"])
    pri = generator.choice([0, 1, 1023, 1024, 5000])
    # raftd orders delays that end in the same millisecond by id; the clock of beanstalkd is finer
    delay = generator.choice([0, 0, 0, 1000 + generator.randrange(1_000_000)])
    body = generator.choice([b"", b"x", b"some body", b"a\r\nb"])
    return generator.choice(
        [
            *[b"put %d %d 1000 %d\r\n%b\r\n" % (pri, delay, len(body), body)] * 5,
            *[b"reserve-with-timeout 0\r\n"] * 4,
            b"reserve-job %b\r\n" % id,
            *[b"delete %b\r\n" % id] * 2,
            *[b"release %b %d %d\r\n" % (id, pri, delay)] * 2,
            *[b"bury %b %d\r\n" % (id, pri)] * 2,
            b"touch %b\r\n" % id,
            b"kick %d\r\n" % generator.randrange(4),
            b"kick-job %b\r\n" % id,
            *[b"use %b\r\n" % tube, b"watch %b\r\n" % tube, b"ignore %b\r\n" % tube],
            b"pause-tube %b %d\r\n" % (tube, generator.choice([0, 1000])),
            *[b"peek %b\r\n" % id, b"peek-ready\r\n", b"peek-delayed\r\n", b"peek-buried\r\n"],
            *[b"stats-job %b\r\n" % id, b"stats-tube %b\r\n" % tube],
            *[b"list-tubes\r\n", b"list-tubes-watched\r\n", b"list-tube-used\r\n"],
            b"put 1 1 1 1\r\nabc\r\n",
        ]
    )


def test_random_streams_on_three_connections_get_the_same_replies(servers, request):
    is_plain = request.node.callspec.params["running_servers"] == "plain"
    for stream in range(START, START + (STREAMS if is_plain else max(1, STREAMS // 20))):
        generator = random.Random(stream)
        for number in (1, 2, 3):
            request_both(servers, number, b"list-tube-used\r\n")
        for _ in range(100):
            number = generator.randrange(1, 4)
            text = make_random_command(generator, len(servers[0].ids))
            if text.startswith(b"put 1 1 1 1\r\nabc"):
                # the rest of the body is another command, so there are two replies
                request_both(servers, number, b"put 1 1 1 1\r\nabc")
                request_both(servers, number, b"\r\n")
            else:
                request_both(servers, number, text)
        request_both(servers, 1, b"pause-tube default 0\r\n")
        clean_up(servers)
