"""Error messages and exit statuses that all commands share."""

import click
import pytest

from raftd.cli.main import main
from raftd.common.errors import (
    CommandRefused,
    LocalError,
    LoginFailed,
    NodeNotListening,
    NodeUnreachable,
    NoReply,
)
from raftd.common.terminal.diagnostics import handle_errors


@pytest.mark.parametrize(
    ("error", "start"),
    [
        (NodeNotListening("refused"), "raftd: no node is reachable: refused. Start the nodes"),
        (NodeUnreachable("revoked"), "raftd: no node is reachable: revoked\n"),
        (NoReply("timed out"), "raftd: no reply: timed out\n"),
        (LoginFailed("authentication failed"), "raftd: authentication failed\n"),
        (CommandRefused("a\nb"), "raftd: a?b\n"),
        (LocalError("node 1 exited:\ndisk full"), "raftd: node 1 exited:\nraftd: disk full\n"),
    ],
)
def test_expected_errors_exit_with_status_1(error, start, capsys):
    with pytest.raises(SystemExit, match=r"^1$"), handle_errors():
        raise error
    assert capsys.readouterr().err.startswith(start)


def find_types(command):
    yield from (parameter.type for parameter in command.params)
    for child in getattr(command, "commands", {}).values():
        yield from find_types(child)


def test_numeric_options_reject_nan():
    types = [kind for kind in find_types(main) if isinstance(kind, click.types.FloatParamType)]
    assert types
    for kind in types:
        with pytest.raises(click.BadParameter):
            kind("nan")
