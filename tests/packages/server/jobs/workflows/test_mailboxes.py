"""Mailboxes, the signals that a successor inherits, and the values of steps that clients read."""

import pytest

from raftd.common.limits import MAX_CHECKPOINTS_LISTED, MAX_JOURNAL_BYTES
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.checkpoint_names import STEP, join
from raftd.protocol.schema.policy import Policy
from raftd.protocol.schema.users import Quota, SetQuota
from raftd.protocol.wire import client as w
from raftd.protocol.wire.validation import find_problem
from raftd.server.listeners.native.checkpoints import find_step_values
from tests.packages.server.jobs.capacity.harness import BOB, PRODUCER, Tenants
from tests.packages.server.jobs.harness import JOB
from tests.packages.server.jobs.workflows.harness import HOUR_MS, Journals, to_release

KEY = o.Unique("cart")


class Mailboxes(Journals):
    def post(self, id, body, key="", repeats=True, name="m"):
        self.restarted()
        reply = self.request(o.Signal(id, name, body, repeats, key))
        return reply.is_stored if type(reply) is r.Checkpointed else reply

    def run(self):
        id = self.send(unique=KEY).first
        assert self.ids() == [id]
        return id

    def proceed(self, id, read, unique=KEY):
        """Continue in the second of two successors, and return its id."""
        puts = [o.Put("other", [JOB]), o.Put("mail", [JOB], unique=unique)]
        token = self.machine.jobs[id].token
        return self.request(o.DeleteAndPut((id, token), puts, read_signals=read)).first + 1

    def read_step(self, id, after=0, name="a", readable=("mail",)):
        self.restarted()
        request = w.StepValuesRequest(1, id, name, after)
        found = find_step_values(self.machine, request, self.now, readable)
        return found.values, found.after, found.has_ended


def test_mailbox_appends_every_value_once_it_is_marked():
    queue = Mailboxes()
    id = queue.run()
    assert [queue.post(id, body, repeats=False) for body in (b"1", b"2")] == [True, False]
    assert queue.post(id, b"2")
    assert [queue.post(id, body, repeats=False) for body in (b"2", b"")] == [True, False]
    assert list(queue.values(id).items()) == [
        ("signal:m", b"1"),
        ("mailbox:m", b""),
        ("signal#2:m", b"2"),
        ("signal#3:m", b"2"),
    ]


def test_key_is_recognized_in_successors_and_after_the_end_but_not_in_other_jobs():
    queue = Mailboxes()
    first = id = queue.run()
    assert [queue.post(id, b"1", "k") for _ in range(2)] == [True, True]
    assert queue.post(id, b"2", "k") == r.KeyReused()
    for _ in range(2):
        id = queue.proceed(id, {"m": 1})
        assert queue.post(id, b"1", "k")
        assert list(queue.values(id)) == ["mailbox:m"]
        queue.ids()
    assert [queue.post(first, b"1", key) for key in ("k", "new")] == [True, False]
    queue.finish(id)
    id = queue.run()
    assert queue.post(id, b"1", "k")
    assert queue.post(id, b"3", "k", name="n")
    assert queue.values(id).keys() >= {"signal:m", "signal:n"}


def test_successor_with_the_key_inherits_the_unread_signals():
    queue = Mailboxes()
    id = queue.run()
    for body in b"1", b"2", b"3":
        queue.post(id, body)
    for name, body in ("read", b"4"), ("early", b"5"), ("timeout", b""):
        queue.post(id, body, repeats=False, name=name)
    queue.store(id, "signal#2:nap", b"null")
    queue.store(id)
    heir = queue.proceed(id, {"m": 1, "read": 1})
    assert queue.reserve().checkpoints == 4
    assert queue.post(heir, b"6", repeats=False)
    assert list(queue.values(heir).items())[1:] == [
        ("signal:m", b"2"),
        ("signal#2:m", b"3"),
        ("signal:early", b"5"),
        ("signal#3:m", b"6"),
    ]


@pytest.mark.parametrize(
    ("read", "unique", "is_inherited", "last"),
    [
        ({"m": 1}, KEY, True, "signal#2:m"),
        ({"m": 1}, o.Unique("other"), False, "unread#2:m"),
        (None, KEY, False, "signal#2:m"),
    ],
)
def test_record_shows_the_signals_that_nobody_reads(read, unique, is_inherited, last):
    queue = Mailboxes()
    queue.set(mail=Policy(retain_ms=HOUR_MS, has_history=True))
    id = queue.run()
    assert queue.post(id, b"1")
    assert queue.post(id, b"2")
    assert bool(queue.values(queue.proceed(id, read, unique))) is is_inherited
    recorded = queue.read(id, includes_history=True).checkpoints
    assert [each.name for each in recorded] == ["mailbox:m", "signal:m", last]


def test_signal_ends_a_repeated_sleep():
    queue = Mailboxes()
    id = queue.run()
    queue.store(id, "signal:m", b"")
    queue.suspend(id, name="deadline#2:m")
    assert queue.post(id, b"null", repeats=False)
    assert queue.values(id)["signal#2:m"] == b"null"
    assert queue.ids() == [id]


def test_backlog_leaves_room_for_steps_and_the_awaited_value():
    queue, body, count = Mailboxes(), bytes(60_000), 0
    id = queue.run()
    while queue.request(o.Signal(id, "m", body, True)) != r.JobTooBig():
        count += 1
    assert 0.49 < count * len(body) / MAX_JOURNAL_BYTES < 0.5
    assert queue.store(id, body=body).is_stored
    queue.suspend(id, name=f"signal#{count + 1}:m")
    assert queue.post(id, body) is True


def test_only_a_manager_replaces_a_signal_and_only_in_a_stopped_job():
    queue = Tenants()
    queue.put()
    id, _ = job = queue.reserve()
    for body in b"1", b"2", b"3":
        queue.perform(o.Signal(id, "m", body, True))
    fix = o.Signal(id, "m", b"two", replaces=2)
    assert queue.perform(fix) == r.NotFound()
    queue.perform(o.Bury([job]))
    assert type(queue.perform(fix, PRODUCER)) in (r.NotAuthorized, r.NotFound)
    assert queue.perform(o.Signal(id, "m", b"4", replaces=4)) == r.NotFound()
    assert queue.perform(fix).is_stored
    stored = queue.machine.workflows.journals[id].checkpoints
    assert [each.body for name, each in stored.items() if "signal" in name] == [b"1", b"two", b"3"]


def test_keys_belong_to_their_user_and_only_unawaited_values_need_quota():
    queue = Tenants()
    queue.put()
    id, _ = job = queue.reserve()
    for session, body in (PRODUCER, b"1"), (BOB, b"2"):
        assert queue.perform(o.Signal(id, "m", body, True, "k"), session).is_stored
    queue.change(SetQuota("web", Quota(bytes_per_s=1_000)))
    queue.perform(o.Signal(id, "m", bytes(8_000), True), PRODUCER)
    send = o.Signal(id, "m", b"4", True, "later")
    assert queue.perform(send, PRODUCER) == r.OverQuota()
    queue.perform(to_release(job, "signal#4:m", seen=4))
    assert queue.perform(send, PRODUCER).is_stored
    assert "signal#4:m" in queue.machine.workflows.journals[id].checkpoints


@pytest.mark.parametrize(
    "signal",
    [
        o.Signal(1, "m", b"", repeats=True),
        o.Signal(1, "m", b"", replaces=1),
        o.Signal(1, "m", b"1", key="k", replaces=1),
    ],
)
def test_contradictory_signal_is_invalid(signal):
    assert find_problem(signal)


# -- reading steps ------------------------------------------------------------------------------


def test_values_are_read_in_stored_order_and_in_pages():
    queue = Mailboxes()
    id = queue.run()
    assert queue.read_step(id, -1) == ([], 0, False)
    for name in "step#3:a", "step:b:a", "failure#2:a", "step:a", "step#9:a":
        queue.store(id, name, name.encode())
    assert queue.read_step(id) == ([b"step#3:a", b"step:a", b"step#9:a"], 3, False)
    assert queue.read_step(id, 2) == queue.read_step(id, -1) == ([b"step#9:a"], 3, False)
    assert queue.read_step(id, 5) == ([], 5, False)
    assert queue.read_step(id, readable=())[0] is None
    for use in range(MAX_CHECKPOINTS_LISTED):
        queue.request(o.Checkpoint((id, 0), join(STEP, "a", use + 10), b"1"))
    assert queue.read_step(id)[1] == MAX_CHECKPOINTS_LISTED


@pytest.mark.parametrize("result", [b"", b"done"])
@pytest.mark.parametrize("retain_ms", [0, 2 * HOUR_MS])
def test_last_value_of_a_kept_step_lasts_as_long_as_the_result(result, retain_ms):
    queue = Mailboxes()
    queue.set(mail=Policy(retain_ms=retain_ms, max_attempts=3))
    id = queue.run()
    queue.store(id, "step:b")
    for use in 1, 2, 3:
        queue.store(id, join(STEP, "a", use), b"%d" % use, is_kept=use == 2)
    queue.change(o.Delete, id, result=result)
    queue.later((retain_ms or HOUR_MS) - 1_000)
    assert {*map(str, (queue.read_step(id, after) for after in (-1, 0, 2)))} == {
        "([b'3'], 3, True)"
    }
    assert (queue.read_step(id, 3), queue.read_step(id, name="b")) == (([], 3, True), ([], 0, True))
    queue.later(2_000)
    assert queue.read_step(id) == ([], 0, True)
    assert not queue.machine.kept.size_bytes
