"""Entries that are not in memory are fetched from disk to be applied."""

from random import Random

from raftd.raft.core import Raft
from raftd.raft.log import Log
from raftd.raft.membership import encode
from raftd.raft.messages import AppendEntries, AppendEntriesReply, Configuration, Entry, EntryKind
from raftd.raft.ready import NO_BASE, Base, HardState
from tests.packages.raft.harness import (
    WALL_MS,
    Peer,
    append,
    create_peer,
    entries,
    sent,
    snapshot_of,
    win_election,
)


def restarted(log: list[Entry]) -> Peer:
    """Return a node that has only the last entry of `log` in memory."""
    peer = create_peer(log=log, term=log[-1].term)
    term_starts = sorted({entry.term: (entry.index, entry.term) for entry in log[::-1]}.values())
    peer.raft = Raft(
        peer.raft.config,
        peer.configuration,
        Log(log[-1:], NO_BASE, term_starts),
        HardState(log[-1].term),
        2,
        Random(1),
        [entry for entry in log if entry.kind is EntryKind.CONFIG],
    )
    return peer


def test_node_has_no_work_while_entries_are_fetched():
    log = entries(1, 1, 2, 2)
    raft = restarted(log).raft
    raft.step(2, append(2, 4, 2, commit=4))
    (fetch,) = raft.ready().fetches
    assert not raft.has_work()
    assert raft.ready().fetches == []
    raft.entries_fetched(fetch, log[:2])
    assert raft.has_work()
    assert raft.ready().apply == log[:2]
    raft.applied(1)
    assert raft.ready().apply == log[1:2]
    raft.applied(2)
    assert [fetch.first for fetch in raft.ready().fetches] == [3]


def test_evicted_uncommitted_entries_are_replaced():
    log = entries(1, 1, 1, 1, 1)
    peer = restarted(log)
    peer.raft.step(2, append(2, 2, 1, commit=2))
    (fetch,) = peer.raft.ready().fetches
    peer.raft.entries_fetched(fetch, log)
    new = Entry(2, 3, WALL_MS + 1, EntryKind.BATCH, b"new")
    peer.raft.step(2, append(2, 2, 1, batch=[new], commit=3))
    peer.pump()
    assert peer.applied == [*log[:2], new]
    assert (peer.raft.log.last_index, peer.raft.log.last_time_ms) == (3, new.time_ms)


def test_replaced_entries_from_the_disk_are_not_applied():
    log = entries(1, 2, 2, 2)
    raft = restarted(log).raft
    raft.step(2, append(2, 4, 2, commit=4))
    (fetch,) = raft.ready().fetches
    raft.entries_fetched(fetch, [*entries(1, 1, 1), *log[1:]])
    assert raft.ready().apply == log[:3]


def test_evicted_configuration_is_in_effect_until_it_is_replaced():
    change = encode(Configuration(b"", (1, 2, 3), learners=(4,)))
    log = [*entries(1), Entry(1, 2, WALL_MS, EntryKind.CONFIG, change), *entries(1, first=3)]
    raft = restarted(log).raft
    assert raft.peers == [2, 3, 4]
    raft.step(2, append(2, 1, 1, batch=entries(2, first=2)))
    assert raft.peers == [2, 3]


def test_fetch_is_ignored_after_a_snapshot_is_installed():
    log = entries(1, 1, 1)
    peer = restarted(log)
    peer.raft.step(2, append(1, 3, 1, commit=3))
    (fetch,) = peer.raft.ready().fetches
    snapshot = snapshot_of(Base(10, 1))
    assert peer.raft.begin_installation(snapshot)
    peer.install(snapshot)
    peer.raft.entries_fetched(fetch, log)
    peer.raft.step(2, append(1, 10, 1, batch=entries(1, first=11), commit=11))
    peer.pump()
    assert peer.applied == entries(1, first=11)


def test_new_leader_applies_evicted_entries():
    log = entries(1, 1, 2)
    peer = restarted(log)
    win_election(peer)
    peer.raft.step(3, AppendEntriesReply(peer.raft.term, True, 4, 0, 0, 0, 1, False))
    peer.pump()
    assert [(entry.index, entry.term) for entry in peer.applied] == [(1, 1), (2, 1), (3, 2), (4, 3)]


def test_follower_that_applies_slowly_keeps_a_bounded_log_in_memory():
    log = entries(*[1] * 100)
    peer = create_peer(term=1)
    raft = peer.raft
    raft.log = Log(memory_bytes=10 * log[0].size_bytes)
    raft.step(2, append(1, batch=log, commit=100))
    persist = raft.ready().persist
    peer.disk.write(persist)
    raft.persisted(persist.number)
    raft.applied(1)
    assert raft.log.evicted_index == 90
    peer.pump()
    assert peer.applied == log[1:]


def test_fetched_entries_are_not_sent_after_the_follower_has_advanced():
    log = entries(1, 1, 1, 1)
    peer = restarted(log)
    win_election(peer)
    raft = peer.raft
    raft.step(2, AppendEntriesReply(raft.term, True, 1, 0, 0, 0, 1, False))
    (fetch,) = raft.ready().fetches
    raft.entries_fetched(fetch, log)
    raft.step(2, AppendEntriesReply(raft.term, True, 2, 0, 0, 0, 1, False))
    message = sent(peer, AppendEntries)[0]
    assert (message.prev_log_index, message.entries[0].index) == (2, 3)


def test_entries_stay_in_memory_until_they_are_durable():
    log = Log(entries(1), memory_bytes=0)
    log.append(entries(1, 1, first=2))
    log.commit_to(3)
    log.applied(3)
    assert log.take_unsubmitted(1) == entries(1, 1, first=2)
