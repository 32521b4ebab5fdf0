"""The list of commands in `raftd --help`, and the suggestions for other commands."""

import re

import pytest
from click.testing import CliRunner

from raftd.cli.main import SECTIONS, main


def test_help_lists_each_command_once_in_its_section():
    text = CliRunner().invoke(main, ["--help"], terminal_width=80).output
    titles = re.findall(r"(?m)^(\w.*):$", text)
    assert titles == ["Options", *SECTIONS]
    listed = re.findall(r"(?m)^  ([a-z-]+)  +[A-Z].*\.$", text.partition(titles[1])[2])
    assert listed[:3] == ["serve", "put", "work"]
    assert sorted(listed) == sorted(main.commands)


@pytest.mark.parametrize(("line", "command"), [("stauts", "status"), ("tube pasue mail", "pause")])
def test_misspelled_command_is_suggested_and_not_run(line, command):
    result = CliRunner().invoke(main, line.split())
    assert result.exit_code == 2
    assert f"'{command}'" in result.output.partition("Did you mean")[2]
