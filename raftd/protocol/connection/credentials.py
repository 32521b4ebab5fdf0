"""Client credentials: a token, or a user name and a password. Certificates are in `tls.py`."""

import logging
import os
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from raftd.protocol.connection.url_parameters import (
    describe_file,
    parse_parameters,
    to_absolute,
    without_secrets,
)

log = logging.getLogger("raftd.client")

#: A possible reason for the timeout of a handshake with a password.
SLOW_PASSWORD_CHECK = "the node may be too busy to check the password in time (a token is faster)"


class Credentials(NamedTuple):
    """A token, or a user name and a password. Without credentials, all fields are empty."""

    token: str = ""
    user: str = ""
    password: str = ""


NO_CREDENTIALS = Credentials()


class CredentialFiles:
    """Credentials that are read from files. `token` is a literal token, not a file name."""

    def __init__(
        self, token_file: str = "", user: str = "", password_file: str = "", token: str = ""
    ) -> None:
        """Load the files. Raises ValueError if a file cannot be read or its first line is empty."""
        self._token_file = token_file
        self._password_file = password_file
        self._credentials = Credentials(token, user)
        self._read()
        self._token_file = token_file and to_absolute(token_file)
        self._password_file = password_file and to_absolute(password_file)

    def _read(self) -> None:
        token, user, password = self._credentials
        if self._token_file:
            token = _read_secret("token", self._token_file)
        if self._password_file:
            password = _read_secret("password", self._password_file)
        self._credentials = Credentials(token, user, password)

    def read(self) -> Credentials:
        """Reload and return the credentials. On error, return the previous values."""
        with suppress(ValueError):
            self._read()
        return self._credentials


def parse_credentials(url: str) -> CredentialFiles:
    """Return the credentials in a URL, or else the token in $RAFTD_TOKEN. Raises ValueError.

    The URL specifies `?token=FILE` or `?user=NAME&password=FILE`. With a certificate, `user=NAME`
    alone selects the certificate's user, so that the variable is ignored.

    >>> parse_credentials("raftds://queue.example?token=worker.token")
    Traceback (most recent call last):
    ValueError: cannot read the token from token=FILE: No such file or directory
    """
    parameters = parse_parameters(url)
    token, user, password = (parameters.get(name, "") for name in ("token", "user", "password"))
    if "certificate" in parameters and not password:
        user = "" if token else user
    elif bool(user) != bool(password) or (token and user):
        raise ValueError(
            f"invalid URL {without_secrets(url)!r}: specify token=FILE or both user=NAME and "
            "password=FILE"
        )
    token_text = "" if token or user else _read_variable()
    return CredentialFiles(
        os.path.expanduser(token), user, os.path.expanduser(password), token_text
    )


def check_override(token: str, override: tuple[str, str] | None) -> None:
    """Warn if `token` is that of $RAFTD_TOKEN and has overridden another user's certificate.

    `override` is the field of the node's hello.
    """
    if override is not None and token and token == _read_variable():
        _warn_once(*override)


@cache
def _warn_once(user: str, certified: str) -> None:
    log.warning(
        "logged in as %r with $RAFTD_TOKEN, although the certificate belongs to %r: unset the "
        "variable, and add token=FILE to the URL if you need the token",
        user,
        certified,
    )


def _read_variable() -> str:
    return os.environ.get("RAFTD_TOKEN", "").removeprefix("\ufeff").strip()


def _read_secret(parameter: str, path: str) -> str:
    """Return the secret in the first line of a file. Raises ValueError."""
    from raftd.common.textfile import read_first_line  # rarely needed

    try:
        secret = read_first_line(path).strip()
        reason = "" if secret else "the first line is empty"
    except OSError as error:
        secret, reason = "", error.strerror or str(error)
    if not secret:
        raise ValueError(
            f"cannot read the {parameter} from {describe_file(parameter, path)}: {reason}"
        )
    return secret
