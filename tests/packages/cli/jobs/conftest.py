"""Commands that run in this process, against the node of the test file."""

import shlex

import pytest
from click.testing import CliRunner

from raftd.cli.main import main
from raftd.common import exit_signals
from tests.packages.client.harness import url


@pytest.fixture
def raftd(cluster, monkeypatch, tmp_path):
    """Return a function that runs a command in this process, and checks its exit status.

    If the expected status is None, any status is accepted.
    """
    monkeypatch.setenv("RAFTD_URL", url(cluster))
    monkeypatch.setattr(exit_signals, "exit_on_signals", lambda: None)
    monkeypatch.chdir(tmp_path)

    def raftd(command, status=0):
        # With `color`, click does not remove escape sequences.
        result = CliRunner().invoke(main, shlex.split(command), catch_exceptions=False, color=True)
        assert status in (None, result.exit_code), result.output
        return result

    return raftd
