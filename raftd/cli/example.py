"""`raftd example`: the example files, which are installed with the package."""

from pathlib import Path

import click

from raftd.cli.docs import find_shipped_directory
from raftd.common.errors import CommandRefused

#: The patterns of the files in each directory. In a checkout, other files can be private keys.
_PATTERNS = {
    "conf": (
        *("*.yaml", "*.cfg", "kubernetes/*.*", "monitoring/*.*", "systemd/*.*"),
        *("helm/*.*", "helm/files/*.*", "helm/templates/*.*"),
    ),
    "docs": ("*.py", "fastapi/*.py", "fastapi/*.sql", "fastapi/*.txt"),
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


@click.command(short_help="Print or save example files.")
@click.argument("name", required=False)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    help="New directory for all files of the directory NAME, such as helm.",
)
def example(name: str | None, out: Path | None) -> None:
    """Print the example file NAME. Without NAME, list the files.

    The files configure nodes, systemd, Kubernetes, HAProxy, Prometheus and Grafana. See
    `raftd docs deployment` and `raftd docs kubernetes`. The directory fastapi is an application
    with typed tasks.
    """
    examples = find_examples()
    directories = sorted({each.partition("/")[0] for each in examples if "/" in each})
    if out is not None:
        if (name := (name or "").rstrip("/")) not in directories:
            raise click.UsageError(f"--out requires one of {', '.join(directories)}")
        _save({Path(each): path for each, path in examples.items()}, name, out)
    elif name is None:
        click.echo("\n".join(examples))
    elif name in examples:
        click.echo(examples[name].read_bytes(), nl=False)
    elif name.rstrip("/") in directories:
        raise click.UsageError(f"{name!r} is a directory: to save it, use --out DIRECTORY")
    else:
        raise click.UsageError(f"no example {name!r}; available: {', '.join(examples)}")


def _save(examples: dict[Path, Path], directory: str, out: Path) -> None:
    # The files of another version could remain, and would become part of the chart.
    if out.exists() and any(out.iterdir()):
        raise CommandRefused(f"{out} is not empty: remove it, or choose another directory")
    for name, source in examples.items():
        if name.is_relative_to(directory):
            target = out / name.relative_to(directory)
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(source.read_bytes())
