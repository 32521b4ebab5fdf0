"""Commands in the output of `raftd log dump`."""

from typing import get_args

import pytest

from raftd.cli.offline import log_dump
from raftd.cli.offline.log_dump import as_builtins
from raftd.common.limits import ENDLESS_PAUSE_MS
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.operations import Operation
from raftd.protocol.schema.policy import PolicyChange
from raftd.protocol.schema.users import AddToken, Change, Login, Password, SetPassword
from raftd.raft.messages import Entry, EntryKind

SECRET = b"0123456789abcdef"
JOB = o.NewJob(1, 0, 1_000, b"")
NEWS = {"dead", "mail", "news"}
COMMANDS = [
    c.Attach(1, SECRET),
    c.AttachAs(1, SECRET, Login("token", "eve", SECRET)),
    c.LogIn(1, Login("password", "eve", SECRET)),
    c.ChangeAccess(
        1, [SetPassword("eve", Password(SECRET, SECRET)), AddToken("eve", "ci", SECRET)]
    ),
]


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: type(command).__name__)
def test_log_dump_redacts_tokens_and_hashes(command):
    assert SECRET.decode() not in log_dump.describe(command)
    assert "[redacted]" in log_dump.describe(command)
    data = c.encode_payload(c.Batch(1, 1, 1, [command]))
    fields = log_dump.as_fields(
        log_dump.DumpedEntry("segment", Entry(1, 1, 1, EntryKind.BATCH, data), False, [])
    )
    assert SECRET.decode() not in str(fields)
    (fields_of_command,) = fields["data"]["commands"]
    assert fields_of_command.keys() == {"command", *command.__struct_fields__}


def test_log_dump_shows_reservation_tokens_and_token_names():
    assert "token=7" in log_dump.describe(c.Delete(1, 4711, 7))
    assert "token='ci'" in log_dump.describe(c.ChangeAccess(1, [AddToken("eve", "ci", SECRET)]))


def test_log_dump_replaces_control_characters():
    assert log_dump.describe(c.Use(1, "\x1b[31mred")).isprintable()


def test_log_dump_shows_a_pause_without_an_end():
    assert "until resumed" in log_dump.describe(request(o.Pause("mail", ENDLESS_PAUSE_MS)))
    assert "until resumed" not in log_dump.describe(request(o.Pause("mail", 1_000)))


def request(what: Operation, id: int = 3) -> c.SessionRequest:
    return c.SessionRequest(1, id, 0, [], what)


@pytest.mark.parametrize(
    ("command", "jobs", "tubes"),
    [
        (request(o.Put("mail", [JOB])), [], {"mail"}),
        (request(o.Reserve(["mail", "news"])), [], {"mail", "news"}),
        (request(o.Subscribe(["mail"], 1)), [], {"mail"}),
        (request(o.Delete([(7, 1), (8, 2)])), [7, 8], set()),
        (request(o.Fail([(7, 1)])), [7], set()),
        (request(o.KickJobs([7])), [7], set()),
        (request(o.CancelJobs([7, 8])), [7, 8], set()),
        (request(o.StartJobs([(7, 1)])), [7], set()),
        (request(o.ReportProgress([(7, 1)], 0.5)), [7], set()),
        (request(o.Replay(o.Selection("dead"), "move", ids=(7,))), [7], {"dead"}),
        (request(o.Put("mail", [JOB], parent=7)), [7], {"mail"}),
        (request(o.CloseParents([7])), [7], set()),
        (request(o.DeleteAndPut((7, 1), [o.Put("news", [JOB], parent=8)])), [7, 8], {"news"}),
        (request(o.Kick("mail", 1)), [], {"mail"}),
        (request(o.SetPolicies([PolicyChange("mail", None)])), [], {"mail"}),
        (request(o.SetSchedule("daily", o.Plan("mail", JOB))), [], {"mail"}),
        (request(o.SetSchedule("daily", None)), [], set()),
        (request(o.Replay(o.Selection("dead", "", "mail"), "move", "news")), [], NEWS),
        (c.Replay(1, o.Replay(o.Selection("dead", "", "mail"), "move", "news")), [], NEWS),
        (c.SetPolicies(1, [PolicyChange("mail", None)]), [], {"mail"}),
        (c.PutMany(1, "mail", [JOB]), [], {"mail"}),
        (c.Put(1, 0, 0, 0, b""), [], {"default"}),
        (c.Put(1, 0, 0, 0, b"", "mail"), [], {"mail"}),
        (c.Delete(1, 7), [7], set()),
        (c.Perform(1, o.Clear("mail", "ready")), [], {"mail"}),
        (c.Perform(1, o.KickJobs([7])), [7], set()),
    ],
    ids=lambda value: type(getattr(value, "what", value)).__name__,
)
def test_log_dump_selects_commands_by_job_and_tube(command, jobs, tubes):
    data = c.encode_payload(c.Batch(1, 1, 1, [command]))
    entry = Entry(1, 1, 1, EntryKind.BATCH, data)

    def matches(**conditions):
        selection = log_dump.Filter(**conditions)
        return selection.matches(entry, list(selection.select_commands(entry, {})))

    assert [id for id in range(10) if matches(job=id)] == jobs
    names = ["", "default", "mail", "news", "dead"]
    assert {name for name in names if matches(tube=name)} == tubes


NAMES_BY_TAG = {
    c.Command: "put use watch ignore reserve reserve_job delete release bury touch kick kick_job "
    "pause_tube close_session declare put_back put_many leave undeclare attach detach operation "
    "set_policies put_unique replay schedule attach_as log_in operate change_access "
    "release_sessions perform",
    Operation: "put reserve subscribe flow cancel delete release fail bury touch kick kick_jobs "
    "pause_tube declare undeclare end set_policies replay set_schedule pause_schedule "
    "run_schedule clear dead_letter cancel_jobs start_jobs report_progress close_parents "
    "delete_and_put",
    Change: "add_user remove_user set_password add_grant remove_grant add_token remove_token "
    "set_quota",
}


@pytest.mark.parametrize("union", NAMES_BY_TAG, ids=["commands", "operations", "changes"])
def test_command_names_are_stable(union):
    names = {kind.__struct_config__.tag: log_dump.command_name(kind) for kind in get_args(union)}
    assert names.items() >= set(enumerate(NAMES_BY_TAG[union].split(), 1))


def test_json_keeps_the_released_name_of_stop_reserving():
    assert as_builtins(o.StopReserving(7)) == {"command": "cancel", "ask": 7}


def test_each_payload_has_a_kind():
    assert log_dump._PAYLOADS.keys() == set(get_args(c.Payload))
