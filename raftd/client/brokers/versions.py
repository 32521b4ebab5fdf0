"""The tested versions of the frameworks.

The integrations depend on undocumented parts of their frameworks. If such a part is missing, an
integration refuses to start, because its worker could otherwise lose tasks.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from raftd.client.errors import describe_error

#: The oldest and the newest tested version of each package.
TESTED_VERSIONS = {
    "celery": ("5.3", "5.7"),
    "kombu": ("5.3", "5.7"),
    "django": ("5.2", "6.1"),
    "dramatiq": ("1.14", "2.2"),
    "taskiq": ("0.12.5", "0.13"),
}


def describe_mismatch(package: str, error: Exception) -> str:
    """Return the message for an error that prevents the integration with `package`."""
    oldest, newest = TESTED_VERSIONS[package]
    return (
        f"raftd does not work with the installed version of {package} ({describe_error(error)}); "
        f"install a tested version, from {oldest} to {newest}"
    )


@contextmanager
def check_imports(package: str) -> Iterator[None]:
    """Raise an ImportError that names the tested versions if `package` lacks a name."""
    try:
        yield
    except (ImportError, AttributeError) as error:
        is_absent = isinstance(error, ModuleNotFoundError) and error.name == package
        if is_absent:
            raise
        raise ImportError(describe_mismatch(package, error)) from error
