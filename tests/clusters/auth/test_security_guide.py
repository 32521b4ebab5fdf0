"""Follow the procedures of the security guides and their reference, and connect after each step.

Each node and client has its own directory, which receives only the files that the guide names.
`tests/documents` runs the commands that connect clients.
"""

import re
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
from contextlib import ExitStack

import pytest
import yaml

from raftd.client import Client, NotAuthorized
from raftd.common.errors import LoginFailed, NodeUnreachable, RaftdError
from raftd.protocol.connection.admin import AdminConnection, NodeNotListening
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.connection.tls import TlsFiles
from raftd.protocol.wire.client import WhoAmIRequest
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.clusters.auth.instructions import (
    GUIDE,
    INSTRUCTION,
    fill_in,
    find_commands_for_new_keys,
    find_steps,
    find_task,
)
from tests.support import forks
from tests.support.paths import ROOT

pytestmark = pytest.mark.load

CLIENTS = ("operator", "shop")


class Site(LocalCluster):
    """Two nodes, which must connect to each other to store a job, and the files of two clients."""

    def __init__(self, directory):
        super().__init__(directory, 2)
        for name in (*self.nodes, *CLIENTS):
            (directory / str(name) / "tls").mkdir(parents=True)

    def find_config(self, node):
        return self.directory / str(node) / "cluster.yaml"

    def run(self, command, host=""):
        directory = self.directory / str(host)
        if command.startswith("raftd"):
            result = forks.run(*shlex.split(command), cwd=directory)
        else:
            result = subprocess.run(command, shell=True, cwd=directory, capture_output=True)
        assert result.returncode == 0, (command, result.stdout, result.stderr)
        return result.stdout

    def follow(self, text, node=None, client=None):
        """Follow the instructions, for all nodes and clients or these. Return the last output."""
        output = ""
        for found in INSTRUCTION.finditer(text):
            if found["files"]:
                hosts = {"node N": [node] if node else self.nodes, "all nodes": self.nodes}
                hosts |= {"the client": [client], "each client": CLIENTS}
                for host in hosts[found["target"]]:
                    self.copy(re.findall(r"`([\w-]+\.\w+)`", found["files"]), host)
            else:
                commands = found["block"] or found["shown"] or found["command"]
                for line in commands.strip().splitlines():
                    output = self.run(fill_in(line.strip(), node or client))
        return output

    def copy(self, names, host):
        for name in names:
            path = name if name.endswith(".yaml") else f"tls/{fill_in(name, host)}"
            shutil.copy(self.directory / path, self.directory / str(host) / path)

    def create_files(self):
        """Follow the steps of the setup that come before the start, and equip the clients."""
        create, configure, copy, check, _ = find_steps("Set up TLS")
        output = self.follow(create)
        assert "Add the settings that the command prints" in configure
        self.config.write_text(self.config.read_text() + output[output.index("tls:\n") :])
        self.follow(copy)
        for node in self.nodes:
            self.run(INSTRUCTION.search(check)["command"], node)
        self.run("raftd tls client shop --config cluster.yaml")
        for name in CLIENTS:
            self.copy(["ca.pem", "NAME.pem", "NAME.key"], name)

    def find_files(self, client):
        names = ("ca.pem", f"{client}.pem", f"{client}.key")
        return TlsFiles(*(str(self.directory / client / "tls" / name) for name in names))

    def put(self, client=None):
        """Store a job through each node, without TLS if there is no `client`."""
        for node in self.nodes:
            url = "raftd://{}:{}".format(*self.address(node, "client"))
            if client is not None:
                query = "?ca={}&certificate={}&key={}".format(*self.find_files(client))
                url = url.replace("raftd", "raftds", 1) + query
            with Client(url, timeout=20) as queue:
                assert queue.put("jobs", "")

    def restart(self, node):
        self.running.pop(node).stop()
        self.start(node)

    def reload_and_connect(self, clients=CLIENTS):
        for node in self.nodes:
            loads = self.log(node).count("loaded new certificates")
            self.signal(node, signal.SIGHUP)
            wait_for(lambda n=node, loads=loads: self.log(n).count("loaded new cert") > loads)
        for client in clients:
            self.put(client)

    def check_new_connections(self):
        """Check the files of each node, and force a new handshake between the nodes."""
        for node in self.nodes:
            self.run("raftd tls check --config cluster.yaml", node)
        self.restart(2)
        self.put("operator")

    def steal(self, name, host):
        """Return a copy of the certificate and the key, with the authorities of the operator."""
        stolen = shutil.copytree(self.directory / str(host) / "tls", self.directory / "stolen")
        ca = self.find_files("operator").ca
        return TlsFiles(ca, f"{stolen}/{name}.pem", f"{stolen}/{name}.key")

    def assert_refused(self, files):
        for node in self.nodes:
            address = self.address(node, "client")
            with pytest.raises(NodeUnreachable) as refusal:
                AdminConnection(address, 20, files, CredentialFiles())
            assert refusal.type is not NodeNotListening


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    site.create_files()
    with site:
        site.put("operator")
        yield site


def test_renew_all_certificates(site):
    copies = [*site.directory.glob("*/tls/*.pem")]
    before = {path: path.read_bytes() for path in copies if path.stem not in ("ca", "crl")}
    site.follow(find_task("renew all certificates"))
    assert [path for path, data in before.items() if path.read_bytes() == data] == []
    site.reload_and_connect()
    site.check_new_connections()


def test_revoke_and_replace_a_client_certificate(site):
    stolen = site.steal("shop", "shop")
    site.follow(find_task("revoke a certificate"), client="shop")
    site.reload_and_connect(["operator"])
    site.assert_refused(stolen)
    site.follow(find_task("renew a client certificate"), client="shop")
    site.put("shop")
    site.assert_refused(stolen)


def test_replace_a_stolen_node_key(site):
    stolen = site.steal("node-2", 2)
    site.follow(find_task("replace a stolen node key"), node=2)
    site.reload_and_connect()
    site.assert_refused(stolen)
    site.check_new_connections()


def test_replace_the_authority(site):
    old = site.steal("shop", "shop")
    for step in find_steps("Replace the authority"):
        site.follow(step)
        site.reload_and_connect()
        site.check_new_connections()
    site.assert_refused(old)
    site.follow(find_task("renew all certificates"))
    site.reload_and_connect()


def test_replace_another_authority(site):
    trust, issue, distrust = find_steps("Replace the authority")
    site.follow(trust)
    site.reload_and_connect()
    delete, create = find_commands_for_new_keys()
    site.run(delete)
    commands, copies = issue.split("Copy", 1)
    site.follow(commands)
    for name in CLIENTS:
        site.run(fill_in(create, name))
        site.copy(["NAME.key"], name)
    site.follow(f"Copy{copies}")
    site.reload_and_connect()
    site.follow(distrust)
    site.reload_and_connect()


def test_switch_a_running_cluster_to_tls_and_back(tmp_path):
    def configure(settings):
        for node in site.nodes:
            site.find_config(node).write_text(yaml.safe_dump(settings))
            site.restart(node)

    accept, change_urls, require = find_steps("Switch a running cluster to TLS")
    site = Site(tmp_path)
    site.create_files()
    secure = yaml.safe_load(site.config.read_text())
    plain = {key: value for key, value in secure.items() if key != "tls"}
    for node in site.nodes:
        site.find_config(node).write_text(yaml.safe_dump(plain))
    with site:
        site.put()
        mode = yaml.safe_load(re.search(r"Add `tls` with `(.*?)`", accept)[1])
        configure(secure | {"tls": secure["tls"] | mode})
        site.put()
        assert "`raftds://`" in change_urls
        site.put("shop")
        assert "Remove `mode: accept`" in require
        configure(secure)
        site.put("shop")
        site.assert_refused(None)
        assert "To switch back, reverse the steps." in GUIDE
        configure(secure | {"tls": secure["tls"] | mode})
        site.put("shop")
        site.put()
        configure(plain)
        site.put()


def test_lost_laptop_is_locked_out_while_the_application_keeps_working(site, monkeypatch):
    guide = (ROOT / "docs/operating/users.md").read_text()
    equip, lose = guide.split("## Give temporary")[1].split("\n## ")[0].split("laptop is lost")
    addresses = [site.address(node, "client") for node in site.nodes]
    hosts = ",".join(f"{host}:{port}" for host, port in addresses)
    query = "ca=tls/ca.pem&certificate=tls/operator.pem&key=tls/operator.key"
    monkeypatch.setenv("RAFTD_URL", f"raftds://{hosts}?{query}")

    def run(line):
        result = forks.run(*shlex.split(line), cwd=site.directory)
        assert result.returncode == 0, (line, result.stderr)
        return result.stdout + result.stderr

    def find_commands(text):
        return re.findall(r"(?m)^(?:\$ )?(raftd .*)", text)

    init, add = find_commands(guide)[:2]
    run(init)
    application_url = re.search("raftds://[^']*", run(add))[0]
    run("raftd grant mailer put mail")
    run("raftd token create mailer ci --out ci.token")
    url, created = map(run, find_commands(equip))
    assert created.endswith("user mailer:\n    token ci\n    certificate mailer.pem\n")
    assert "certificate mailer.pem" in run("raftd user list mailer")

    laptop, paths = site.directory / "laptop", re.findall(r"=([^&\s]+)", url)
    (laptop / "tls").mkdir(parents=True)
    for path in (*paths, *re.findall(r"Copy `(\S+)`", equip)):
        shutil.copy(site.directory / path, laptop / path)
    monkeypatch.chdir(laptop)
    laptop_url = url.strip() + re.search(r"append `(\S+)`", equip)[1]
    files, token = TlsFiles(*paths), (laptop / "mailer.token").read_text().strip()
    context = ssl.create_default_context(cafile=files.ca)
    context.load_cert_chain(files.certificate, files.key)

    with ExitStack() as stack:
        application = stack.enter_context(Client(application_url, timeout=20))
        client = stack.enter_context(Client(laptop_url, timeout=3))
        assert application.put("mail", "")
        assert client.put("mail", "")
        lines = []
        for node in site.nodes:
            plain = socket.create_connection(site.address(node, "line"), 20)
            secure = stack.enter_context(context.wrap_socket(plain, server_hostname="localhost"))
            lines.append(stack.enter_context(secure.makefile("rwb", buffering=0)))

        def send(command):
            """Return the reply of each node to the laptop's open connections."""
            for line in lines:
                line.write(f"{command}\r\n".encode())
            return {line.readline().strip() for line in lines}

        assert send(f"auth mailer {token}") == {b"AUTHORIZED"}
        assert send("use mail") == {b"USING mail"}

        revoke_token, revoke_certificate = find_commands(lose)
        assert run(revoke_token).endswith(created[created.rindex("identify user") :])
        assert send("put 0 0 9 0\r\n") == {b"NOT_AUTHORIZED"}
        with pytest.raises(RaftdError, match=r"auth"):
            client.put("mail", "")
        for address in addresses:  # the certificate alone is not enough
            with pytest.raises(LoginFailed), AdminConnection(address, 20, files) as connection:
                connection.send_request(WhoAmIRequest(1))

        run(revoke_certificate)
        site.follow(lose.split("```")[-1])
        for node in site.nodes:
            wait_for(lambda n=node: "connections with revoked certificates" in site.log(n))
        site.assert_refused(files)
        assert application.put("mail", "")

    with Client(f"{application_url.split('&user')[0]}&token={site.directory}/ci.token") as queue:
        assert queue.put("mail", "")
    run("raftd tls revoke tls/mailer.pem --config cluster.yaml")
    assert run("raftd token revoke mailer ci").endswith("mailer:\n    certificate, if issued\n")


def test_attention_names_the_clients_of_another_node(site):
    def make_url(node, client):
        query = "ca={}&certificate={}&key={}".format(*site.find_files(client))
        return "raftds://{}:{}?".format(*site.address(node, "client")) + query

    def run(command):
        arguments = *shlex.split(command), "--url", make_url(1, "operator")
        return forks.run(*arguments, cwd=site.directory).stdout

    run("raftd init operator --out operator.token")
    run("raftd user add shop --role producer")
    site.run("raftd tls client shop --renew --days 2 --config cluster.yaml")
    site.copy(["shop.pem"], "shop")
    with Client(make_url(2, "shop"), timeout=20) as queue:
        with pytest.raises(NotAuthorized):
            queue.put_many("mail", [""] * 300)
        found = run("raftd attention")
        assert found.startswith("CRITICAL node 2: 300 puts of user shop were refused")
        assert "The certificate “shop” of a connected client expires in 48 h." in found
        run(re.search("`(raftd grant .*)`", found)[1])
        assert queue.put("mail", "")
        assert run("raftd attention").startswith("WARNING node 2: The certificate “shop”")
        site.follow(find_task("renew a client certificate"), client="shop")
    with Client(make_url(2, "shop"), timeout=20) as queue:
        assert queue.put("mail", "")
        assert "certificate" not in run("raftd attention")
