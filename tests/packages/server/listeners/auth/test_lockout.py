"""No change to users locks out the last operator, unless it is forced."""

import pytest
from click.testing import CliRunner

from raftd.cli.main import main
from raftd.cli.support.cluster_options import ClusterClient, check_reply
from raftd.common import exit_signals
from raftd.common.passwords import hash_token
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.wire import client as w
from raftd.server.listeners.auth.authentication import Authentication
from tests.packages.server.listeners.harness import Listeners, decode_responses, make_users

OPERATE = g.Grant(g.Right.OPERATE, "*")
PASSWORD = g.Password(bytes(16), bytes(32))
REVOKE_TOKEN = g.RemoveToken("root", "t")
LOCKOUT = r.AccessRefused("no-operator", "root")
#: An operator who has no credentials.
DEPUTY = [g.AddUser("deputy"), g.AddGrant("deputy", OPERATE)]

CHANGES = {
    "token revoke root t": REVOKE_TOKEN,
    "user remove root": g.RemoveUser("root"),
    "revoke root operate": g.RemoveGrant("root", OPERATE),
    "grant root operate --deny": g.AddGrant("root", g.Grant(g.Right.OPERATE, "*", True)),
}


def send_request(client, request):
    """Return the reply. A message about the end of the login can follow it."""
    return decode_responses(client.send(w.encode_request(request), 100))[0].reply


class Operator:
    """A connection of root, who is the only user with a credential: the token `t`."""

    def __init__(self, monkeypatch, is_secure=False, certificate=None, level=None):
        self.listeners = Listeners()
        self.machine = self.listeners.cluster[1].machine
        make_users(self.listeners, "raftd-of-root")
        if level:
            node = self.listeners.cluster[1]
            monkeypatch.setattr(node.gateway, "_get_level", lambda: level)
        monkeypatch.setattr(Authentication, "by_certificate", lambda self, transport: certificate)
        self.client = self.listeners.client()
        monkeypatch.setattr(
            "raftd.server.listeners.native.protocol.is_secure", lambda _: is_secure, raising=False
        )
        token = "" if certificate else "raftd-of-root"
        self.client.send(w.encode_hello(w.SessionHello("sim", b"", user_token=token)), 200)
        assert self.change(*DEPUTY) == r.AccessChanged()
        self._url = "raftds://node" if is_secure else "raftd://node"
        monkeypatch.setattr(exit_signals, "exit_on_signals", lambda: None)
        monkeypatch.setattr(
            ClusterClient,
            "request",
            lambda _, request, kind: check_reply(send_request(self.client, request), kind),
        )

    def change(self, *changes):
        return send_request(self.client, w.ChangeAccessRequest(1, list(changes)))

    def run(self, command):
        return CliRunner().invoke(main, [*command.split(), "--url", self._url])


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize(
    ("credential", "is_secure", "is_usable"),
    [
        (g.SetPassword("deputy", None), True, False),
        (g.SetPassword("deputy", PASSWORD), False, False),
        (g.SetPassword("deputy", PASSWORD), True, True),
        (g.AddToken("deputy", "t", hash_token("other"), 60_000), False, False),
        (g.AddToken("deputy", "t", hash_token("other")), False, True),
    ],
    ids=["none", "password", "password with TLS", "expiring token", "token"],
)
def test_another_operator_needs_a_usable_credential(
    monkeypatch, change, credential, is_secure, is_usable
):
    operator = Operator(monkeypatch, is_secure)
    assert operator.change(credential) == r.AccessChanged()
    assert operator.change(change) == (r.AccessChanged() if is_usable else LOCKOUT)


def test_the_last_password_cannot_be_removed(monkeypatch):
    operator = Operator(monkeypatch, is_secure=True)
    operator.change(g.SetPassword("root", PASSWORD))
    assert operator.change(REVOKE_TOKEN, g.SetPassword("root", None)) == LOCKOUT


def test_a_token_can_be_replaced_in_one_request(monkeypatch):
    new_token = g.AddToken("root", "t", hash_token("other"))
    assert Operator(monkeypatch).change(REVOKE_TOKEN, new_token) == r.AccessChanged()


def test_only_the_certificate_in_use_counts(monkeypatch):
    operator = Operator(monkeypatch, True, g.Login("certificate", "root"))
    assert operator.change(REVOKE_TOKEN) == r.AccessChanged()
    assert operator.change(g.RemoveUser("root")) == LOCKOUT
    assert operator.change(g.RemoveUser("deputy")) == r.AccessChanged()


def test_the_first_user_needs_a_credential():
    client = Listeners().client(host="127.0.0.1")
    client.send(w.encode_hello(w.ClientHello("sim")))
    reply = send_request(client, w.ChangeAccessRequest(1, DEPUTY))
    assert reply == r.AccessRefused("no-operator", "deputy")


def test_other_users_can_be_changed_if_operators_have_only_expiring_tokens(monkeypatch):
    operator = Operator(monkeypatch)
    operator.change(g.AddToken("root", "short", hash_token("short"), 60_000), g.AddUser("ann"))
    assert operator.run("token revoke root t --force").exit_code == 0
    operator.client = operator.listeners.client()
    operator.client.send(w.encode_hello(w.SessionHello("sim", b"", user_token="short")), 200)
    assert operator.run("user remove ann").exit_code == 0
    assert "use --force" in operator.run("token revoke root short").stderr


@pytest.mark.parametrize("command", CHANGES)
def test_commands_check_for_clusters_below_level_8(monkeypatch, command):
    operator = Operator(monkeypatch, level=7)
    operator.change(g.SetPassword("deputy", PASSWORD))
    result = operator.run(command)
    assert (result.exit_code, "use --force" in result.stderr) == (1, True)
    assert operator.change(CHANGES[command]) == r.AccessChanged()


@pytest.mark.parametrize("command", CHANGES)
def test_commands_can_be_forced(monkeypatch, command):
    assert Operator(monkeypatch).run(f"{command} --force").exit_code == 0


def test_passwd_does_not_remove_the_last_credential(monkeypatch):
    operator = Operator(monkeypatch, True, g.Login("certificate", "root"))
    operator.change(g.SetPassword("root", PASSWORD), REVOKE_TOKEN)
    assert "use --force" in operator.run("user passwd root --remove").stderr
    assert operator.machine.access.users["root"].password == PASSWORD
    assert operator.run("user passwd root --remove --force").exit_code == 0
    assert operator.machine.access.users["root"].password is None
