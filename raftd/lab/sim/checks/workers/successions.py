"""Check what outlasts a job, independently of the model: its mailboxes and its key (I83, I84)."""

from typing import NamedTuple

from raftd.lab.sim.checks.records import require
from raftd.protocol.schema import checkpoint_names as names
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.server.jobs.machine import StateMachine

#: The values of a job's mailboxes, by name.
_Mailboxes = dict[str, list[bytes]]


class _Holder(NamedTuple):
    """The job with a lasting key. `until_ms` is 0 until the job has ended."""

    id: int
    retain_ms: int
    until_ms: int


class SuccessionCheck:
    """The checks of one state machine. Call `entry_applied` after each entry."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._holders: dict[tuple[str, str], _Holder] = {}
        #: Before the entry, the mailboxes of the jobs that held a unique key, and that key.
        self._mailboxes: dict[int, tuple[tuple[str, str], _Mailboxes]] = {}
        self._last_id = machine.last_id

    def entry_applied(self, data: bytes) -> None:
        machine = self._machine
        is_needed = data and (self._holders or self._mailboxes)
        payload = c.decode_payload(data) if is_needed else None
        commands = payload.commands if isinstance(payload, c.Batch) else []
        operations = [each.what for each in commands if isinstance(each, c.SessionRequest)]
        steps = [each for each in operations if isinstance(each, o.DeleteAndPut)]
        if len(commands) == len(steps) == 1:  # no other command can have changed the mailboxes
            self._check_inheritance(steps[0])
        if any(isinstance(each, o.Erase) and not each.is_dry_run for each in operations):
            self._forget_erased_keys()
        self._check_keys({step.job[0] for step in steps})
        self._mailboxes = {
            job.id: (key, mailboxes)
            for key, job in machine.policies.unique.items()
            if not machine.policy_record(job).unique_until_ms
            if (mailboxes := self._read_mailboxes(job.id))
        }
        self._last_id = machine.last_id

    def _forget_erased_keys(self) -> None:
        """An erasure removes a job together with its key. The model checks which jobs (I87)."""
        machine = self._machine
        for key, holder in list(self._holders.items()):
            if holder.id not in machine.jobs and holder.id not in machine.policies.lasting.by_id:
                del self._holders[key]

    def _read_mailboxes(self, id: int) -> _Mailboxes:
        journal = self._machine.workflows.journals.get(id)
        stored = journal.checkpoints if journal is not None else {}
        mailboxes: _Mailboxes = {}
        for prefix, name, _, _ in map(names.parse, stored):
            if prefix == names.MAILBOX:
                slots = (names.join(names.SIGNAL, name, n + 1) for n in range(len(stored)))
                mailboxes[name] = [stored[slot].body if slot in stored else b"" for slot in slots]
        return mailboxes

    def _check_inheritance(self, step: o.DeleteAndPut) -> None:
        id, machine = step.job[0], self._machine
        if id in machine.jobs or id not in self._mailboxes or step.read_signals is None:
            return
        key, mailboxes = self._mailboxes[id]
        heir = machine.policies.unique.get(key)
        if heir is None or heir.id <= self._last_id:
            return
        inherited = self._read_mailboxes(heir.id)
        for name, values in mailboxes.items():
            unread = list(filter(None, values[step.read_signals.get(name, 0) :]))
            is_complete = name in inherited and list(filter(None, inherited[name])) == unread
            require(is_complete, "I83", f"job {heir.id} lacks the mailbox {name} of job {id}")

    def _check_keys(self, continued: set[int]) -> None:
        machine, now_ms = self._machine, self._machine.now_ms
        lasting = machine.policies.lasting
        for key, (id, retain_ms, until_ms) in list(self._holders.items()):
            holder = lasting.find_holder(*key, now_ms)
            if 0 < until_ms <= now_ms or (id in continued and holder > self._last_id):
                del self._holders[key]
                continue
            other = machine.policies.unique.get(key)
            is_held = holder == id and (other is None or other.id == id)
            require(is_held, "I84", f"job {id} has lost its lasting key {key}")
            until_ms = 0 if id in machine.jobs else until_ms or now_ms + retain_ms
            self._holders[key] = _Holder(id, retain_ms, until_ms)
        for id, row in lasting.by_id.items():
            if id in machine.jobs:
                self._holders.setdefault((row.tube, row.key), _Holder(id, row.retain_ms, 0))
