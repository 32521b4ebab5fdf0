"""JSON output of commands."""

import json
import re

import click
import pytest
from click.testing import CliRunner

from raftd.cli.cluster import member
from raftd.cli.security import user
from raftd.cli.support import job_output
from raftd.cli.support.output import json_rows, print_rows
from raftd.client import Stats
from raftd.protocol.schema.users import Grant, Quota, Right
from raftd.protocol.wire.client import Members, TokenInfo, UserInfo
from raftd.raft.messages import Configuration, MemberAddress
from raftd.server.web.v1 import types


@pytest.mark.parametrize(
    ("default", "option", "output"),
    [
        ("lines", "--json", '{"id":1}\n{"id":2}\n'),
        ("lines", "--json-array", '[{"id":1},{"id":2}]\n'),
        ("array", "--json", '[{"id":1},{"id":2}]\n'),
        ("array", "--json-lines", '{"id":1}\n{"id":2}\n'),
    ],
)
def test_commands_print_json_arrays_and_json_lines(default, option, output):
    @click.command()
    @json_rows(default)
    def command(form):
        print_rows(({"id": id} for id in (1, 2)), form)

    assert CliRunner().invoke(command, [option]).output == output
    help_text = CliRunner().invoke(command, ["--help"]).output
    assert help_text.index("--json ") < help_text.index("--json-")


@pytest.mark.parametrize("is_indented", [False, True])
def test_json_escapes_all_characters_that_are_not_printable(is_indented, capsys):
    job = {"body": "größer\x1b\x7f\x9b\u202e\u2028\U000e0001\\\x85\n"}
    print_rows([job], "array", is_indented)
    output = capsys.readouterr().out
    assert json.loads(output) == [job]
    assert output.replace("\n", "").isprintable()
    assert "größer" in output


def get_field_names(struct):
    return set(struct.__struct_fields__)


def test_user_fields_have_the_names_of_the_http_api():
    grant = Grant(Right.PUT, "mail", is_denied=True)
    token = TokenInfo("ci", 1500, None)
    fields = user._user_fields(UserInfo("eve", False, [grant], [token], Quota()))
    assert get_field_names(types.UserView) <= fields.keys()
    assert fields["grants"] == [{"right": "put", "tubes": "mail", "is_denied": True}]
    assert fields["tokens"] == [{"name": "ci", "age_s": 1.5, "left_s": None}]


def test_member_states_have_the_names_of_the_http_api(capsys):
    addresses = {node: MemberAddress("127.0.0.1", node, 0) for node in (1, 2, 3, 4)}
    configuration = Configuration(b"", [1, 2], [1, 3], [4], addresses, [])
    members = Members("demo", 1, False, configuration, 250, 50)
    fields = member.as_fields(members)
    assert fields["is_settled"] is False
    assert [row["state"] for row in fields["members"]] == ["voter", "voter", "leaving", "learner"]
    member.show(members)
    roles = re.findall(r"(?m)^ +\d (.*?) +127", capsys.readouterr().out)
    assert roles == ["voter", "voter, joining", "voter, leaving", "learner"]


def test_tube_and_job_fields_have_the_names_of_the_http_api():
    stats = Stats("mail", *range(11))
    fields = job_output.tube_fields(stats)
    assert (fields["name"], fields["pause_left_s"]) == ("mail", stats.pause_left)
    assert job_output.to_json_fields({"ttr": 60.0, "age": 1.5, "body": b"text"}) == {
        "ttr_s": 60.0,
        "age_s": 1.5,
        "body": "text",
    }
