"""Cluster URL parameters: file names for TLS and credentials, a user name, and `discover`."""

import os
from urllib.parse import parse_qsl

SCHEME = "raftd://"
SECURE_SCHEME = "raftds://"
_TLS_PARAMETERS = ("ca", "certificate", "key")
_CREDENTIAL_PARAMETERS = ("token", "user", "password")
_DISCOVER = "discover"
_PARAMETERS = (*_TLS_PARAMETERS, *_CREDENTIAL_PARAMETERS, _DISCOVER)
#: The characters that `parse_qsl` interprets. `quote` fails for a file name that is not UTF-8.
_ESCAPES = str.maketrans({"%": "%25", "&": "%26", "+": "%2B"})


def without_secrets(url: str) -> str:
    """Return the URL without parameters or credentials, for error messages.

    >>> without_secrets("raftds://user:secret@queue.example?token=secret")
    'raftds://queue.example'
    """
    scheme, separator, hosts = url.partition("?")[0].rpartition("://")
    return scheme + separator + hosts.rpartition("@")[2]


def describe_file(parameter: str, path: str) -> str:
    """Return a credentials file name that is safe to show in an error message.

    The user may have specified the secret itself instead of a file name, so the name is shown only
    if the file exists.
    """
    return path if os.path.exists(path) else f"{parameter}=FILE"


def to_absolute(path: str) -> str:
    """Return a file name that stays valid if the program changes its working directory."""
    return path if os.path.isabs(path) else os.path.join(os.getcwd(), path)


def resolve_files(url: str) -> str:
    """Return the URL with absolute names for the files that exist. Raises ValueError."""
    pairs = []
    for name, value in parse_parameters(url).items():
        is_file = name not in ("user", _DISCOVER) and os.path.exists(value)
        pairs.append(f"{name}={(to_absolute(value) if is_file else value).translate(_ESCAPES)}")
    address, separator, _ = url.partition("?")
    return address + separator + "&".join(pairs)


def allows_discovery(url: str) -> bool:
    """Return whether a client may connect to members that the URL omits. Raises ValueError."""
    return parse_parameters(url).get(_DISCOVER) != "false"


def parse_parameters(url: str) -> dict[str, str]:
    """Return the parameters of a URL by name. Raises ValueError.

    >>> parse_parameters("raftds://queue.example?ca=ca.pem&token=worker.token")
    {'ca': 'ca.pem', 'token': 'worker.token'}
    """
    _, separator, query = url.partition("?")
    parameters: dict[str, str] = {}
    try:
        pairs = parse_qsl(query, keep_blank_values=True, strict_parsing=bool(separator))
    except ValueError:
        raise ValueError(
            f"invalid URL {without_secrets(url)!r}: parameters must have the form "
            "?ca=FILE&certificate=FILE&key=FILE&token=FILE"
        ) from None
    for name, value in pairs:
        if name not in _PARAMETERS or not value or name in parameters:
            raise ValueError(
                f"invalid URL {without_secrets(url)!r}: unknown, empty or duplicate parameter; "
                "expected ca=FILE, certificate=FILE, key=FILE, token=FILE, password=FILE "
                "or user=NAME"
            )
        if name in _TLS_PARAMETERS and not url.startswith(SECURE_SCHEME):
            raise ValueError(
                f"invalid URL {without_secrets(url)!r}: {name}= requires {SECURE_SCHEME}"
            )
        if name == _DISCOVER and value not in ("true", "false"):
            raise ValueError(f"invalid URL {without_secrets(url)!r}: {name}= must be true or false")
        parameters[name] = value
    return parameters
