"""The vote file: one record in two slots, of which one is always complete."""

import errno
from typing import get_type_hints

import msgspec
import pytest

from raftd.common.errors import CorruptionError
from raftd.lab.sim.cluster import SimCluster
from raftd.raft.ready import HardState
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.vote import ClockReadings, Identity, VoteFile, decode_slot, encode_slot
from tests.packages.server.storage.harness import DATA, Machine, PowerFailure, new_store, working


def test_r01_term_and_vote_are_one_record():
    identity = Identity(
        2,
        "demo",
        (1, 2, 3),
        term=7,
        voted_for=3,
        incarnation=2,
        directory_id=b"d" * 16,
        peers={2: b"p" * 16},
    )
    record = encode_slot(9, identity)
    assert decode_slot(record) == (9, identity)
    assert decode_slot(record + b"bytes of an older, longer record") == (9, identity)
    for place in range(len(record)):
        assert decode_slot(record[:place]) is None
        assert (
            decode_slot(record[:place] + bytes([record[place] ^ 4]) + record[place + 1 :]) is None
        )


def test_clock_readings_survive_a_power_failure():
    machine = Machine()
    machine.start()
    readings = ClockReadings(3_000, 1_000, 2_000, "boot")
    durable = []
    machine.store.update_identity(lambda: durable.append(True), clocks=readings)
    machine.write(state=HardState(4, 2))
    assert durable
    assert machine.power_cycle().identity.clocks == readings


def test_old_version_reads_a_vote_file_with_clock_readings():
    """Versions before feature level 7 have no field `clocks`."""
    fields = [name for name in Identity.__struct_fields__ if name != "clocks"]
    types = get_type_hints(Identity)
    older = msgspec.defstruct(
        "Identity", [(name, types[name], getattr(Identity(), name)) for name in fields]
    )
    identity = Identity(2, "demo", (1, 2, 3), term=7, clocks=ClockReadings(3, 1, 2, "boot"))
    read = msgspec.msgpack.decode(msgspec.msgpack.encode(identity), type=older)
    assert msgspec.structs.asdict(read)["term"] == 7
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(read), type=Identity).clocks is None


@pytest.mark.parametrize("slot", ["vote.a", "vote.b"])
def test_damaged_vote_slot_is_repaired(slot):
    machine = Machine()
    machine.start()
    machine.write(state=HardState(4, 2))
    machine.disk.crash()
    machine.disk.files[f"{DATA}/{slot}"].cached[30] ^= 1
    opened = machine.start()
    assert (opened.identity.term, opened.identity.voted_for) == (4, 2)
    other = "vote.b" if slot == "vote.a" else "vote.a"
    machine.disk.crash()
    machine.disk.files[f"{DATA}/{other}"].cached[30] ^= 1  # now only the repaired slot is valid
    assert machine.start().identity.incarnation == 3


def test_newer_vote_slot_is_used():
    machine = Machine()
    machine.start()
    machine.write(state=HardState(4, 2))
    older = bytes(machine.disk.files[f"{DATA}/vote.b"].cached)
    machine.write(state=HardState(5, 3))
    machine.disk.crash()
    for slot in ("vote.a", "vote.b"):
        newer = bytes(machine.disk.files[f"{DATA}/{slot}"].cached)
        machine.disk.files[f"{DATA}/{slot}"].cached[:] = older
        opened = machine.start()
        assert (opened.identity.term, opened.identity.voted_for) == (5, 3)
        machine.disk.crash()
        for name in ("vote.a", "vote.b"):
            machine.disk.files[f"{DATA}/{name}"].cached[:] = newer


def test_each_start_has_a_new_durable_incarnation():
    machine = Machine()
    assert [machine.start().identity.incarnation] + [
        machine.power_cycle().identity.incarnation for _ in range(3)
    ] == [1, 2, 3, 4]


def test_damaged_vote_slot_is_repaired_before_the_other_is_overwritten():
    """The record is longer than a sector, and power fails during each write of the start."""
    for crash_at in range(1, 10):
        for kept in (0, 1):
            machine = Machine()
            machine.start()
            # The next incarnation is one byte longer, which changes every sector of the record.
            machine.store.update_identity(
                lambda: None,
                incarnation=127,
                peers={number: b"%016d" % number for number in range(60)},
            )
            machine.write(state=HardState(4, 2))
            machine.disk.crash()
            machine.disk.files[f"{DATA}/vote.b"].cached[30] ^= 1
            machine.disk.files[f"{DATA}/vote.b"].durable[30] ^= 1
            machine.disk.fault = PowerFailure(crash_at)
            try:
                machine.start()
            except OSError:
                pass
            machine.disk.fault = working
            machine.disk.crash(keep=lambda path, sector, kept=kept: sector == kept)
            opened = machine.start()
            assert (opened.identity.term, opened.identity.voted_for) == (4, 2)


def test_r01_node_does_not_start_with_two_damaged_vote_slots():
    machine = Machine()
    machine.start()
    machine.disk.crash()
    for slot in ("vote.a", "vote.b"):
        machine.disk.files[f"{DATA}/{slot}"].cached[30] ^= 1
    with pytest.raises(CorruptionError, match="may have lost a vote"):
        machine.start()


def test_r01_node_that_voted_before_its_first_entry_needs_a_vote_file(tmp_path):
    machine, owner = Machine(), Identity(1, "t", (1, 2, 3))
    (tmp_path / "log").mkdir()
    machine.store = new_store(machine, RealFileSystem(), str(tmp_path), owner, 1)
    machine.store.open()
    machine.write(state=HardState(4, 2))
    machine.store.close(lambda: None)
    assert not list((tmp_path / "log").iterdir())
    for slot in ("vote.a", "vote.b"):
        (tmp_path / slot).unlink()
    with pytest.raises(CorruptionError, match="may have lost a vote"):
        new_store(machine, RealFileSystem(), str(tmp_path), owner, 2).open()


def test_new_nodes_with_empty_log_directories_form_a_cluster():
    cluster = SimCluster(3)
    for node, disk in cluster.disks.items():
        disk.make_directory(f"data/{node}/log")
    cluster.start()
    assert cluster.run(5_000, lambda: cluster.leader != 0)


def test_one_vote_slot_is_complete_after_any_crash():
    for crash_at in range(1, 6):
        machine = Machine()
        machine.start()
        machine.write(state=HardState(4, 2))
        machine.disk.files[f"{DATA}/vote.a"].durable[:] = b"rot"  # damaged at the next start
        machine.disk.crash()
        machine.disk.fault = PowerFailure(crash_at)
        try:
            machine.start()
        except OSError:
            pass
        machine.disk.fault = working
        opened = machine.power_cycle()
        assert (opened.identity.term, opened.identity.voted_for) == (4, 2)


def test_vote_read_after_a_failed_fsync_is_made_durable():
    """The second start reads unsynced data from the cache, and then power fails (seed 913614).

    The node has made no promises until then, so it can start.
    """
    for is_new in (True, False):
        for failing_sync in range(1, 5):
            for crash_at in range(1, 16):
                machine = Machine()
                if not is_new:
                    machine.start()
                    machine.write(state=HardState(4, 2))
                    machine.disk.exit()
                left = failing_sync

                def fault(operation: str) -> None:
                    nonlocal left
                    left -= operation == "sync"
                    if operation == "sync" and left == 0:
                        raise OSError("the disk fails")

                for step in (fault, PowerFailure(crash_at)):
                    machine.disk.fault = step
                    try:
                        machine.start()
                    except OSError:
                        pass
                    machine.disk.exit()
                machine.disk.fault = working
                identity = machine.power_cycle().identity
                assert (identity.term, identity.voted_for) == ((0, 0) if is_new else (4, 2)), (
                    is_new,
                    failing_sync,
                    crash_at,
                )


@pytest.mark.parametrize("errors", [[errno.EMFILE], [errno.EIO, errno.EIO]])
def test_read_error_counts_as_damage_only_for_a_bad_sector_in_one_slot(errors):
    machine, remaining = Machine(), list(errors)
    machine.start()

    def fault(operation: str) -> None:
        if remaining:
            raise OSError(remaining.pop(), "the read fails")

    machine.disk.fault = fault
    with pytest.raises(OSError, match="the read fails"):
        VoteFile(machine.disk, DATA).read()


@pytest.mark.parametrize("slot", ["vote.a", "vote.b"])
def test_scrub_rewrites_a_damaged_slot(slot):
    machine, path, repaired = Machine(), f"{DATA}/{slot}", []
    machine.start()
    record = machine.disk.read(path)
    machine.disk.truncate(path, 30)
    machine.store.scrub_vote_file(repaired.extend)
    machine.disk.crash()
    assert (repaired, machine.disk.read(path)) == ([path], record)


@pytest.mark.parametrize("slot", ["vote.a", "vote.b"])
def test_repair_makes_both_slots_durable_if_they_differ(slot):
    """Slot a may be only in the page cache, after a failed fsync."""
    machine = Machine()
    machine.start()
    machine.disk.files[f"{DATA}/vote.a"].durable.clear()
    machine.disk.truncate(f"{DATA}/{slot}", 0)
    vote = VoteFile(machine.disk, DATA)
    identity = vote.read()
    vote.repair(identity)
    machine.disk.crash()
    for name in ("vote.a", "vote.b"):
        assert decode_slot(machine.disk.read(f"{DATA}/{name}")) == (1, identity)


def test_vote_is_not_overwritten_by_an_earlier_record():
    machine = Machine()
    machine.start()
    machine.recorder.hold = True
    machine.store.record()
    durable = machine.write(state=HardState(1, 2))
    machine.recorder.step()
    assert durable
    assert machine.power_cycle().identity.voted_for == 2
