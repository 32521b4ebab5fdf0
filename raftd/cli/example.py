"""`raftd example`: the example files, which are installed with the package."""

from __future__ import annotations

from pathlib import Path

import click

from raftd.cli.docs import find_shipped_directory

#: The patterns of the files in each directory. In a checkout, other files can be private keys.
_PATTERNS = {
    "conf": ("*.yaml", "*.cfg", "kubernetes/*.*", "monitoring/*.*", "systemd/*.*"),
    "docs": ("*.py",),
}


def find_examples() -> dict[str, Path]:
    """Return the example files by name."""
    examples = {}
    for name, patterns in _PATTERNS.items():
        directory = find_shipped_directory(name)
        for pattern in patterns:
            for path in directory.glob(pattern):
                examples[path.relative_to(directory).as_posix()] = path
    return dict(sorted(examples.items()))


@click.command(short_help="Print an example file.")
@click.argument("name", required=False)
def example(name: str | None) -> None:
    """Print the example file NAME. Without NAME, list the files.

    The files configure nodes, systemd, Kubernetes, HAProxy, Prometheus and Grafana. See
    `raftd docs deployment`.
    """
    examples = find_examples()
    if name is None:
        click.echo("\n".join(examples))
    elif name in examples:
        click.echo(examples[name].read_bytes(), nl=False)
    else:
        raise click.UsageError(f"no example {name!r}; available: {', '.join(examples)}")
