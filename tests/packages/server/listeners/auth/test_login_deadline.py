"""Unauthenticated connections are closed after a timeout, or earlier for new connections."""

import pytest

from raftd.server.listeners.client_limits import LOGIN_TIMEOUT_S, ConnectionLimiter
from tests.packages.server.listeners.harness import Listener, Listeners, make_users

TOKEN = "raftd-of-root"
MAX_CONNECTIONS = 40


@pytest.fixture
def listeners() -> Listeners:
    made = Listeners(1)
    made.limiter[1] = ConnectionLimiter(made.cluster.scheduler, MAX_CONNECTIONS)
    return made


def lose_aborted(connections: list[Listener]) -> None:
    """Report the loss of aborted connections, as a reactor does in its next iteration."""
    for connection in [connection for connection in connections if connection.transport.aborted]:
        connections.remove(connection)
        connection.hang_up()


def wait(listeners: Listeners, seconds: float, connections: list[Listener]) -> None:
    listeners.cluster.run(seconds * 1_000)
    lose_aborted(connections)


def test_unauthenticated_connections_do_not_lock_out_users(listeners):
    make_users(listeners, TOKEN)
    http, silent = listeners.http(), []
    users = [listeners.line() for _ in range(5)]
    for user in users:
        assert user.send(f"auth root {TOKEN}\r\n".encode()) == b"AUTHORIZED\r\n"
    for _ in range(3 * MAX_CONNECTIONS):
        silent.append(listeners.line(host="10.0.0.1"))
        lose_aborted(silent)
    assert len(silent) <= MAX_CONNECTIONS - MAX_CONNECTIONS // 4
    operator = http.connect("10.0.0.1")
    assert http.get("/v1/users", TOKEN, operator) == 200
    for _ in range(3 * MAX_CONNECTIONS):
        silent.append(listeners.line(host="10.0.0.2"))
        lose_aborted(silent)
    assert http.get("/v1/users", TOKEN, operator) == 200
    assert [user.send(b"list-tube-used\r\n") for user in users] == [b"USING default\r\n"] * 5


def test_authenticated_connections_are_not_closed_for_new_ones(listeners):
    make_users(listeners, TOKEN)
    for _ in range(MAX_CONNECTIONS):
        assert listeners.line().send(f"auth root {TOKEN}\r\n".encode()) == b"AUTHORIZED\r\n"
    with pytest.raises(AssertionError):
        listeners.line()


def test_client_without_login_is_disconnected(listeners):
    make_users(listeners, TOKEN)
    http = listeners.http()
    user, silent, wrong, web, health = (
        listeners.line(),
        listeners.line(),
        listeners.line(),
        http.connect(),
        http.connect(),
    )
    assert user.send(f"auth root {TOKEN}\r\n".encode()) == b"AUTHORIZED\r\n"
    connections = [user, silent, wrong, web, health]
    for _ in range(3):
        assert http.get("/healthz", connection=health) == 200
        assert wrong.send(b"auth root raftd-x\r\nput 0 0 60 1\r\nx\r\n").endswith(b"IZED\r\n")
        wait(listeners, LOGIN_TIMEOUT_S / 3, connections)
    wait(listeners, 1, connections)
    assert connections == [user, health]
    wait(listeners, LOGIN_TIMEOUT_S, connections)
    assert connections == [user]


@pytest.mark.extended
def test_idle_client_stays_connected_while_cluster_has_no_users(listeners):
    idle = [listeners.line() for _ in range(MAX_CONNECTIONS)]
    wait(listeners, 10 * LOGIN_TIMEOUT_S, idle)
    with pytest.raises(AssertionError):
        listeners.line()
    assert len(idle) == MAX_CONNECTIONS
    make_users(listeners, TOKEN)
    wait(listeners, LOGIN_TIMEOUT_S - 2, idle)
    assert len(idle) == MAX_CONNECTIONS
    wait(listeners, 3, idle)
    assert not idle
