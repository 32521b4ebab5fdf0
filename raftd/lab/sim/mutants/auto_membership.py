"""Mutants for automatic membership, and for the detection of rolled-back disks."""

from functools import partial
from random import Random
from typing import Any

from msgspec.structs import replace

from raftd.lab.sim.mutants import registry
from raftd.protocol.wire.peer import Hello, Refusal, RefusalCode
from raftd.server.node.auto_membership import newcomer
from raftd.server.node.auto_membership.id_assignment import SlotManager
from raftd.server.node.auto_membership.join_requests import Lookup
from raftd.server.node.auto_membership.newcomer import Newcomer
from raftd.server.node.peers import rollback_detection
from raftd.server.node.peers.rollback_detection import Positions
from raftd.server.storage.slot_directories import SlotDirectories
from raftd.server.storage.vote import Identity, VoteFile

mutant = partial(registry.mutant, has_slots=True)


@mutant("directory id stored while waiting", SlotDirectories, "prepare", seed=13)
def _directory_id_stored(original: Any) -> Any:
    def prepare(self: SlotDirectories, random: Random) -> Identity:
        vote = VoteFile(self._fs, self._new)
        stored: Identity = original(self, random)
        stored = Identity(directory_id=(vote.read() or stored).directory_id)
        vote.write(stored)
        return stored

    return prepare


@mutant("directory id stored while waiting", SlotManager, "_is_initial_voter")
def _used_id_issued(original: Any) -> Any:
    return lambda self, request: (
        self._node.store.identity.peers.get(request.slot) == request.directory_id
    )


@mutant("data of other slots ignored", SlotDirectories, "find_data")
def _other_slots_ignored(original: Any) -> Any:
    return lambda self, cluster: self.find_removed()


@mutant("own host name not checked", Newcomer, "_try_bootstrap", seed=212)
def _own_name_not_checked(original: Any) -> Any:
    return lambda self, replies, own_name: original(self, replies, Lookup.FOUND)


@mutant("bootstrap without waiting for DNS", newcomer, "_QUIET_ROUNDS")
def _no_quiet_rounds(original: Any) -> Any:
    return 0


@mutant("failed bootstrap not abandoned", SlotManager, "_check_bootstrap")
def _bootstrap_not_abandoned(original: Any) -> Any:
    return lambda self, lost_slot: None


@mutant("rolled-back disk accepted", rollback_detection, "_describe_loss", seed=3)
def _rollback_accepted(original: Any) -> Any:
    return lambda hello, known: ""


@mutant("log of a restarted peer not checked", rollback_detection, "_describe_loss")
def _log_not_checked(original: Any) -> Any:
    return lambda hello, known: original(hello, replace(known, index=0))


@mutant("positions of peers not stored", Positions, "store")
def _positions_not_stored(original: Any) -> Any:
    return lambda self: None


@mutant("clone of a connected node accepted", Positions, "check", seed=16)
def _clone_accepted(original: Any) -> Any:
    def check(self: Positions, hello: Hello) -> Refusal | None:
        refusal: Refusal | None = original(self, hello)
        return refusal if refusal and refusal.code is RefusalCode.ROLLED_BACK else None

    return check
