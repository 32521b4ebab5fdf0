"""Mutants for the comparison of states, and the rebuild of a diverged node."""

from typing import Any

from msgspec.structs import replace

from raftd.lab.sim.mutants.focus import SESSION_WORK, Focus
from raftd.lab.sim.mutants.registry import mutant
from raftd.raft.core import Raft
from raftd.server.jobs.state import Queue
from raftd.server.node.peers.comparison import digests, reports, verdict
from raftd.server.storage import store
from raftd.server.storage.store import Store

_EVENTS = {**SESSION_WORK, "client put": 40, "kill": 3, "scrub": 5}
_SNAPSHOTS = {"snapshot_log_bytes": 5_000, "limits": {"snapshot_min_bytes": 0}}
_ALTERED = Focus(_EVENTS, {**_SNAPSHOTS, "alters_state": True})


@mutant("summary ignores the state", reports, "summarize", focus=_ALTERED)
def _summary_is_constant(original: Any) -> Any:
    return lambda queue: b"summary"


@mutant("digest ignores the state", digests, "compute_digest", focus=_ALTERED)
def _digest_is_constant(original: Any) -> Any:
    return lambda queue: iter([b"digest"])


@mutant("summary depends on restarts", reports, "summarize", focus=_ALTERED)
def _summary_has_steps(original: Any) -> Any:
    def summarize(queue: Queue) -> bytes:
        return b"%b %d" % (original(queue), queue.work_units)

    return summarize


@mutant(
    "state given up without a majority",
    verdict,
    "has_majority",
    focus=Focus(_EVENTS, {"alters_state": True, "nodes": 2}),
)
def _any_node_decides(original: Any) -> Any:
    return lambda voter_sets, nodes: max(map(max, voter_sets)) in nodes


@mutant("diverged directory not kept", store, "keep_copy", focus=_ALTERED)
def _copy_not_kept(original: Any) -> Any:
    return lambda fs, directory, identity, paths: directory


@mutant("rebuild discards the log", Raft, "installed", focus=_ALTERED)
def _log_discarded(original: Any) -> Any:
    def installed(self: Raft, snapshot: Any, *arguments: Any) -> None:
        self.has_last_entry = lambda snapshot: False  # type: ignore[method-assign]
        original(self, snapshot, *arguments)
        del self.has_last_entry

    return installed


@mutant("divergence forgotten at a restart", Store, "open", focus=_ALTERED)
def _divergence_forgotten(original: Any) -> Any:
    def open_(self: Store) -> Any:
        opened = original(self)
        return opened._replace(identity=replace(opened.identity, diverged_index=0))

    return open_


@mutant("copied state outvotes a voter", reports, "find_verdict", detected_by_simulator=False)
def _copies_count(original: Any) -> Any:
    return lambda node, hashes, voter_sets, copies: original(node, hashes, voter_sets, {})


@mutant("copied state never counts", verdict, "_find_witnesses", detected_by_simulator=False)
def _copies_never_count(original: Any) -> Any:
    return lambda group, dissenters, copies: group - copies.keys()


@mutant("dispute forgotten", reports, "track_differences", detected_by_simulator=False)
def _dispute_forgotten(original: Any) -> Any:
    return lambda known, *arguments: original({}, *arguments)


@mutant(
    "copy confirmed only by a scrub",
    reports.StateComparison,
    "_settle",
    detected_by_simulator=False,
)
def _copy_not_confirmed(original: Any) -> Any:
    return lambda *arguments: None
