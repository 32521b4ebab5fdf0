"""Delays after failed logins, and the queue of passwords to hash."""

from typing import Any

import pytest
from twisted.internet.task import Clock

from raftd.client.core.connection import _HELLO_TIMEOUT_S as HELLO_S
from raftd.common.limits import PASSWORD_TIMEOUT_S
from raftd.common.passwords import TOKEN_PREFIX, hash_password, hash_token, new_token
from raftd.protocol.schema.users import Login
from raftd.server.jobs.machine import StateMachine
from raftd.server.listeners.auth.authentication import Authentication
from raftd.server.listeners.auth.login_failures import (
    LOGIN_FAILURE_RESET_S,
    LOGIN_MAX_DELAY_S,
    MAX_LOGIN_FAILURES,
    Failures,
)
from raftd.server.listeners.auth.password_queue import (
    MAX_PASSWORDS_PER_ADDRESS,
    MAX_QUEUED_ADDRESSES,
    MAX_QUEUED_PASSWORDS,
    PasswordQueue,
)


def test_delay_after_failed_logins_doubles():
    failures = Failures(Clock())
    waits = [round(failures.failed("there"), 1) for _ in range(MAX_LOGIN_FAILURES + 9)]
    assert waits == [0] * MAX_LOGIN_FAILURES + [
        0.1,
        0.2,
        0.4,
        0.8,
        1.6,
        3.2,
        LOGIN_MAX_DELAY_S,
        LOGIN_MAX_DELAY_S,
        LOGIN_MAX_DELAY_S,
    ]


def test_login_delay_applies_to_one_address_and_expires():
    clock = Clock()
    failures = Failures(clock)
    for _ in range(50):
        failures.failed("there")
    assert failures.failed("elsewhere") == 0
    clock.advance(LOGIN_FAILURE_RESET_S)
    assert failures.failed("there") == 0


def test_successful_login_resets_delay():
    authentication = Authentication(Clock())
    waits = [
        authentication.record_result(False, "10.0.0.1", Login("token", "ann"))
        for _ in range(MAX_LOGIN_FAILURES + 2)
    ]
    assert waits[-1] > 0
    assert authentication.record_result(True, "10.0.0.1", Login("token", "ann")) == 0
    assert authentication.record_result(False, "10.0.0.1", Login("token", "ann")) == 0


def test_successful_login_keeps_failures_of_other_users():
    """Otherwise a user could guess passwords of others and log in between guesses."""
    authentication = Authentication(Clock())
    for number in range(MAX_LOGIN_FAILURES + 2):
        authentication.record_result(False, "10.0.0.1", Login("password", f"user{number}"))
        authentication.record_result(False, "10.0.0.1", Login("password", "ann"))
        authentication.record_result(True, "10.0.0.1", Login("password", "ann"))
    assert authentication.record_result(False, "10.0.0.1", Login("token", "")) > 0


def test_reply_to_rejected_token_arrives_before_client_times_out():
    """Otherwise a client with an expired token would retry without learning the reason."""
    authentication = Authentication(Clock())
    for _ in range(MAX_LOGIN_FAILURES + 10):
        delay_s = authentication.record_result(False, "10.0.0.1", Login("token", "ann"))
    assert 0 < delay_s <= HELLO_S / 2


def test_ipv6_network_counts_as_one_address():
    authentication = Authentication(Clock())
    waits = [
        authentication.record_result(False, f"2001:db8::{number}", Login("token", ""))
        for number in range(MAX_LOGIN_FAILURES + 2)
    ]
    assert waits[-1] > 0
    assert authentication.record_result(False, "2001:db8:0:1::1", Login("token", "")) == 0


def test_ipv4_clients_of_dual_stack_listener_are_counted_separately():
    authentication, login = Authentication(Clock()), Login("token", "")
    for _ in range(MAX_LOGIN_FAILURES):
        authentication.record_result(False, "::ffff:10.0.0.1", login)
    assert authentication.record_result(False, "::ffff:10.0.0.1", login) > 0
    assert authentication.record_result(False, "::ffff:10.0.0.2", login) == 0


def test_token_is_random_and_fits_into_auth_command():
    first, second = new_token(), new_token()
    assert first != second
    assert first.startswith(TOKEN_PREFIX)
    assert len(f"auth {'u' * 64} {first}\r\n") < 224
    assert hash_token(first) != hash_token(second)


@pytest.mark.parametrize(
    ("host", "user"),
    [
        (None, "app"),
        ("127.0.0.1", "app"),
        ("::1", "app"),
        ("::ffff:127.0.0.1", "app"),
        ("::ffff:10.1.2.3", None),
        ("10.1.2.3", None),
        ("queue.example", None),
    ],
)
def test_local_user_applies_to_loopback_addresses_only(host, user):
    login = Authentication(Clock(), "c", "app").by_local_address(host)
    assert (login.user if login is not None else None) == user
    assert Authentication(Clock(), "c").by_local_address(host) is None


def test_password_digest_depends_on_salt():
    assert hash_password("secret", b"a" * 16) != hash_password("secret", b"b" * 16)


def test_representation_of_login_has_no_secret():
    login = Login("token", "", hash_token("raftd-secret"))
    assert "secret" not in repr(login)


class Passwords(PasswordQueue):
    """A queue whose password hashes finish when the test calls `finish`."""

    def __init__(self) -> None:
        self.clock = Clock()
        authentication = Authentication(self.clock)
        super().__init__(self.clock, authentication._failures)
        self.record_result = authentication.record_result
        self.hashing: list[Any] = []
        self.results: list[tuple[str, Login | None]] = []

    def _hash(self, attempt: Any) -> None:
        self.hashing.append(attempt)

    def submit(
        self, user: str, host: str, is_wanted: bool = True, password: str = "secret"
    ) -> None:
        self.add(
            StateMachine(),
            user,
            password,
            host,
            lambda: is_wanted,
            lambda login: self.results.append((user, login)),
        )

    def finish(self, host: str | None = None) -> str:
        """Finish the current hash and return its user. With `host`, the password is wrong."""
        (attempt,) = self.hashing
        self.hashing.clear()
        if host is not None:
            self.record_result(False, host, Login("password", attempt.user))
        self._hashed(attempt, b"digest")
        return str(attempt.user)


def test_passwords_of_different_addresses_are_hashed_in_turn():
    """Otherwise one address could fill the queue and lock out all other users."""
    passwords = Passwords()
    for number in range(20):
        passwords.submit(f"flood{number}", "10.0.0.1")
    assert [login for _, login in passwords.results] == [None] * (
        20 - 1 - MAX_PASSWORDS_PER_ADDRESS
    )
    passwords.submit("ann", "10.0.0.2")
    order = [passwords.finish() for _ in range(3)]
    assert order.index("ann") <= 2


def test_guesses_from_many_addresses_do_not_delay_users():
    """A user has to get a reply before the client times out."""
    passwords = Passwords()
    guessers = {f"guesser{number}": f"10.0.1.{number}" for number in range(16)}
    for user, host in guessers.items():
        passwords.submit(user, host)
    for _ in range(3 * len(guessers)):
        host = guessers[passwords.hashing[0].user]
        user = passwords.finish(host)
        passwords.submit(user, host)
    for password in ("mistyped", "forgotten", "correct"):
        passwords.submit("ann", "10.0.0.2", password=password)
        assert passwords.finish() in guessers
        assert passwords.finish() == "ann"


def test_users_who_log_in_again_do_not_wait_for_guesses():
    """Passwords of known users and addresses take precedence over those of new addresses."""
    passwords = Passwords()
    passwords.submit("ann", "10.0.0.2")
    passwords.finish()
    for number in range(MAX_QUEUED_ADDRESSES + 1):
        passwords.submit("guesser", f"10.1.{number >> 8}.{number & 255}")
    passwords.submit("ann", "10.0.0.2")
    assert passwords.results[-1] == ("ann", Login("password", "ann", b"digest"))
    passwords.submit("ann", "10.0.0.3", password="guess")
    assert passwords.results[-1] == ("ann", None)


def test_guesses_from_address_of_user_are_hashed():
    """Otherwise a guesser could compare any number of passwords with that of the user."""
    passwords = Passwords()
    passwords.submit("ann", "10.0.0.2")
    passwords.finish()
    passwords.submit("ann", "10.0.0.2", password="guess")
    passwords.submit("ann", "10.0.0.2")
    assert len(passwords.results) == 1
    passwords.finish("10.0.0.2")
    passwords.finish()
    passwords.submit("ann", "10.0.0.2")
    assert [attempt.user for attempt in passwords.hashing] == ["ann"]


def test_fleet_on_many_machines_logs_in_with_one_hash():
    passwords = Passwords()
    for number in range(200):
        passwords.submit("app", f"10.0.1.{number}")
    passwords.finish()
    assert 1 < len(passwords.results) < 50  # the others follow in later iterations
    passwords.clock.advance(0)
    passwords.submit("app", "10.0.2.1")
    assert passwords.results == [("app", Login("password", "app", b"digest"))] * 201
    assert not passwords.hashing


@pytest.mark.parametrize("position", [0, 1, 20, 40])
def test_one_old_password_does_not_deny_a_fleet_its_shared_hash(position):
    passwords, hashes = Passwords(), 0
    for number in range(41):
        passwords.submit("app", f"10.0.1.{number}", password="old" if number == position else "new")
    while passwords.hashing:
        (attempt,) = passwords.hashing
        passwords.finish(attempt.source if attempt.password == "old" else None)
        passwords.clock.advance(0)
        hashes += 1
    assert [login is not None for _, login in passwords.results] == [True] * 41
    assert hashes <= 3


def test_retries_with_an_old_password_do_not_displace_the_shared_hash():
    passwords = Passwords()
    passwords.record_result(False, "10.0.2.1", Login("password", "app"))
    passwords.submit("app", "10.0.1.1")
    passwords.finish()
    passwords.submit("app", "10.0.2.1", password="old")
    passwords.finish("10.0.2.1")
    passwords.submit("app", "10.0.1.2")
    assert (len(passwords.results), passwords.hashing) == (3, [])


def test_waiting_guesses_are_not_all_compared_with_one_hash():
    passwords = Passwords()
    passwords.submit("ann", "10.0.0.2")
    passwords.submit("ann", "10.6.6.1", password="guess")
    passwords.submit("ann", "10.6.6.2")  # the right guess
    passwords.finish()
    assert len(passwords.results) == 1


def test_many_connections_of_one_machine_wait_for_the_first_hash():
    passwords = Passwords()
    for _ in range(1 + MAX_QUEUED_PASSWORDS + 1):
        passwords.submit("app", "10.0.0.1")
    assert passwords.results == [("app", None)]
    passwords.finish()
    passwords.clock.advance(0)
    assert sum(login is not None for _, login in passwords.results) == 1 + MAX_QUEUED_PASSWORDS
    assert not passwords.hashing


def test_each_hash_allows_at_most_one_guess_without_a_hash():
    """The user's own logins, which need no hash, do not allow further guesses."""
    passwords = Passwords()
    passwords.submit("ann", "10.0.0.2")
    passwords.finish()
    passwords.submit("ann", "10.6.6.1", password="guess")
    passwords.submit("ann", "10.0.0.2")
    assert len(passwords.results) == 2
    passwords.submit("ann", "10.6.6.2")  # the right guess
    assert len(passwords.results) == 2


def test_address_with_failures_cannot_guess_without_a_hash():
    passwords = Passwords()
    passwords.submit("ann", "10.0.0.2")
    passwords.finish()
    passwords.record_result(False, "10.6.6.1", Login("password", "bob"))
    passwords.submit("ann", "10.6.6.1")
    assert len(passwords.results) == 1


def test_guess_that_times_out_counts_as_failure():
    """Otherwise later guesses from the same addresses would take precedence over users."""
    passwords = Passwords()
    for number in range(3):
        passwords.submit(f"guesser{number}", f"10.0.1.{number}")
    passwords.clock.advance(PASSWORD_TIMEOUT_S + 1)
    passwords.finish("10.0.1.0")
    for number in range(3):
        passwords.submit(f"guesser{number}", f"10.0.1.{number}")
    passwords.submit("ann", "10.0.0.2")
    passwords.finish("10.0.1.1")
    assert passwords.finish() == "ann"


def test_failed_logins_delay_hash_of_next_password():
    passwords = Passwords()
    for _ in range(MAX_LOGIN_FAILURES + 10):
        passwords.submit("ann", "10.0.0.1")
        passwords.clock.advance(LOGIN_MAX_DELAY_S)
        passwords.finish("10.0.0.1")
    passwords.submit("ann", "10.0.0.1")
    passwords.clock.advance(LOGIN_MAX_DELAY_S - 0.1)
    assert not passwords.hashing
    passwords.clock.advance(0.1)
    assert passwords.finish() == "ann"


def test_full_password_queue_drops_passwords_of_guessers_first():
    passwords = Passwords()
    hosts = [f"10.0.{number >> 8}.{number & 255}" for number in range(MAX_QUEUED_ADDRESSES + 1)]
    for host in hosts:
        passwords.record_result(False, host, Login("password", "guesser"))
        passwords.submit("guesser", host)
    assert not passwords.results
    passwords.submit("guesser", "10.9.9.9")
    passwords.submit("other", "10.9.9.8")
    assert len(passwords.results) == 2
    assert len(passwords._passwords) == MAX_QUEUED_ADDRESSES
    passwords.finish()
    assert passwords.finish() in ("guesser", "other")
    passwords.clock.advance(PASSWORD_TIMEOUT_S + 1)
    passwords.finish()
    assert len(passwords.results) == len(hosts) + 2
    assert not passwords._passwords


def test_passwords_of_disconnected_clients_are_not_hashed():
    passwords = Passwords()
    passwords.submit("first", "10.0.0.1")
    for _ in range(MAX_PASSWORDS_PER_ADDRESS):
        passwords.submit("gone", "10.0.0.1", is_wanted=False)
    passwords.submit("ann", "10.0.0.2")
    assert [passwords.finish() for _ in range(2)] == ["first", "ann"]


def test_exception_in_callback_does_not_stop_later_passwords():
    passwords = Passwords()
    machine = StateMachine()
    passwords.add(machine, "bug", "secret", "10.0.0.1", lambda: True, lambda login: 1 / 0)
    passwords.submit("ann", "10.0.0.2")
    assert [passwords.finish() for _ in range(2)] == ["bug", "ann"]


@pytest.mark.parametrize(
    ("user", "token"), [("no name", "raftd-x"), ("ann", "x" * 1_000), ("x" * 65, "raftd-x")]
)
def test_invalid_user_or_token_gives_no_login(user, token):
    assert Authentication(Clock()).by_token(user, token) is None
