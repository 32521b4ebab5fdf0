"""Seeds of the simulator, selected by SIM_SEEDS and SIM_START.

To examine a failure, run `raftd sim --seed NUMBER --trace`.
"""

import os
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from importlib import import_module
from io import StringIO
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from rich.console import Console

from raftd.cli.main import main
from raftd.common.errors import CorruptionError
from raftd.lab import sim_runner
from raftd.lab.sim import mutants
from raftd.lab.sim.minimise import minimise
from raftd.lab.sim.mutants.focus import GENERAL, Focus
from raftd.lab.sim.plan import draw, plan
from raftd.lab.sim.seed import SeedRun
from raftd.lab.sim_runner import find_detecting_seed, run_seed
from raftd.protocol.schema import operations
from raftd.protocol.schema.levels import FEATURE_LEVEL
from tests.packages.server.storage.crashes import check_all, crash_points, snapshot_received

pytestmark = pytest.mark.slow

START = int(os.environ.get("SIM_START", "1"))
SEEDS = int(os.environ.get("SIM_SEEDS", "4"))
RAFTD = str(Path(sys.executable).parent / "raftd")


@pytest.mark.load
def test_seeds_have_no_violations():
    with ProcessPoolExecutor(2) as pool:
        outcomes = list(pool.map(run_seed, range(START, START + SEEDS)))
    assert {outcome.seed: outcome.violation for outcome in outcomes if outcome.violation} == {}
    assert sum(outcome.elections for outcome in outcomes) > len(outcomes)
    assert sum(outcome.operations for outcome in outcomes) > 100 * len(outcomes)
    assert sum(outcome.unknown for outcome in outcomes) < 0.2 * sum(
        outcome.operations for outcome in outcomes
    )


@pytest.mark.load
def test_an_altered_state_is_checked_by_a_scrub_that_starts_after_the_alteration():
    assert run_seed(90262182).violation == ""


@pytest.mark.load
def test_the_model_does_not_count_the_eviction_of_an_expired_result():
    assert run_seed(90271788).violation == ""


@pytest.mark.load
def test_the_model_removes_a_backlog_of_dead_jobs_at_the_end_of_an_entry():
    assert run_seed(608731205).violation == ""


@pytest.mark.load
def test_the_newest_segment_is_not_truncated_when_its_number_has_another_digit():
    assert run_seed(608731669).violation == ""


@pytest.mark.load
def test_a_signal_may_lose_its_traits_in_an_older_cluster():
    assert run_seed(528387214).violation == ""


@pytest.mark.load
def test_an_erasure_may_remove_a_lasting_key():
    assert run_seed(528387482).violation == ""


@pytest.mark.extended
@pytest.mark.parametrize("seed", [1, 5])
def test_an_altered_state_is_disputed_while_scrubs_overlap(seed):
    """A comparison waits for the absent node for longer than the interval between scrubs."""
    options = {"alters_state": True, "nodes": 4, "broken_at_the_end": 1, "sessions": 0}
    focus = Focus({"client put": 5, "kill": 2}, {**options, "limits": {"scrub_interval_ms": 3_000}})
    focused = focus.create_plan(seed)
    run = SeedRun(focused.options, focused.events)
    assert run.run().violation == ""
    assert run._simulation.counts["(altered state disputed)"] == 1


@pytest.mark.load
def test_a_seed_upgrades_a_cluster_from_the_previous_level():
    options = draw(264)
    assert options.level == FEATURE_LEVEL - 1
    run = SeedRun(options, plan(options))
    assert not run.run().violation
    assert run._simulation.checks.model.level == FEATURE_LEVEL


@pytest.mark.load
@pytest.mark.parametrize(
    "name",
    [
        "ack before fsync",
        "vote not persisted",
        "timers fire in the wrong order",
        "read at the local applied index",
    ],
)
def test_seeds_detect_sample_of_mutants(name):
    seeds = sorted(range(1, 31), key=lambda seed: seed != mutants.LIKELY_SEEDS.get(name))
    assert any(run_seed(seed, name).violation for seed in seeds if draw(seed).nodes <= 5)


@pytest.mark.load
@pytest.mark.parametrize("name", mutants.FOCUSES)
@pytest.mark.long
def test_focused_plan_fails_only_with_its_mutant(name):
    _, outcome = find_detecting_seed(name, 30)
    assert outcome is not None
    plan = mutants.FOCUSES[name].create_plan(outcome.seed)
    assert SeedRun(plan.options, plan.events).run().violation == ""


@pytest.mark.load
def test_general_plan_passes_without_a_mutant():
    plan = GENERAL.create_plan(1)
    assert SeedRun(plan.options, plan.events).run().violation == ""


def find_test(path: str, name: str, *arguments: object) -> Callable[[], None]:
    """Return a function that runs a test of another file in this process, which has the mutant."""
    module = path.removesuffix(".py").replace("/", ".")
    return lambda: getattr(import_module(module), name)(*arguments)


#: For each mutant that seeds do not detect: a check that does.
CAUGHT_BY = {
    "received snapshot without a directory fsync": lambda: check_all(
        crash_points(snapshot_received), Random(1)
    ),
    "job delivered to a detached session": find_test(
        "tests/packages/server/jobs/policies/test_attempts.py",
        "test_session_without_a_connection_receives_no_jobs",
    ),
    "occurrence put by each leader": find_test(
        "tests/packages/server/jobs/test_schedules.py",
        "test_each_occurrence_is_put_once_despite_leader_changes",
    ),
    "idle periods include the restore": find_test(
        "tests/packages/server/jobs/test_idle_periods.py",
        "test_idle_period_of_an_older_backup_begins_when_the_level_rises",
        "unused tube",
        9,
    ),
    "cycle of dead letter tubes accepted": find_test(
        "tests/packages/server/jobs/policies/test_policies.py",
        "test_cycles_of_dead_letter_tubes_are_rejected",
    ),
    "size limit of dead letter tubes ignored": find_test(
        "tests/packages/server/jobs/policies/test_policies.py",
        "test_a_dead_job_is_buried_if_the_dead_letter_tube_is_full",
    ),
    "snapshot removes a matching log tail": find_test(
        "tests/packages/raft/test_snapshots.py",
        "test_r29_log_with_the_last_entry_of_the_snapshot_stays",
    ),
    "replaced entries sent from the disk": find_test(
        "tests/packages/raft/test_snapshots.py", "test_replaced_entries_from_the_disk_are_not_sent"
    ),
    "whole durable log acknowledged": find_test(
        "tests/packages/raft/test_replication.py",
        "test_r10_identical_entries_do_not_truncate_the_log",
    ),
    "truncated configuration stays in effect": find_test(
        "tests/packages/raft/test_membership.py", "test_r24_truncated_change_is_undone"
    ),
    "log time estimate decreases": find_test(
        "tests/packages/raft/test_elections.py",
        "test_log_time_estimate_follows_a_slower_leader_without_decreasing",
    ),
    "leader does not wait for a log time estimate": find_test(
        "tests/packages/raft/test_elections.py",
        "test_log_time_estimate_takes_precedence_over_wall_clocks",
        True,
    ),
    "wiped disk accepted": find_test(
        "tests/packages/server/node/test_node.py",
        "test_r28_wiped_disk_is_refused_by_member_that_never_connected",
    ),
    "directory ids not replicated": find_test(
        "tests/packages/server/node/test_node.py",
        "test_r28_wiped_disk_is_refused_by_member_that_never_connected",
    ),
    "unlimited loop iteration": find_test(
        "tests/packages/server/node/test_node.py",
        "test_loop_iteration_ends_when_entry_budget_is_exhausted",
    ),
    "incarnation used before it is durable": find_test(
        "tests/packages/server/node/test_node.py",
        "test_new_incarnation_is_not_used_before_it_is_durable",
    ),
    "clients not notified after a snapshot": find_test(
        "tests/packages/server/node/test_node.py", "test_clients_of_node_that_installs_snapshot"
    ),
    "closed gateway accepts commands": find_test(
        "tests/packages/server/node/test_node.py",
        "test_clients_of_closed_gateway_are_notified_over_several_iterations",
    ),
    "read one entry too early": find_test(
        "tests/packages/server/node/test_node.py", "test_read_waits_until_read_index_is_applied"
    ),
    "kick without a step limit": find_test(
        "tests/packages/server/jobs/test_work_budget.py",
        "test_kicks_of_an_entry_share_its_budget_and_each_kicks_a_job",
    ),
    "tubes to dispatch missing from the snapshot": find_test(
        "tests/packages/server/jobs/test_work_budget.py",
        "test_remaining_tubes_are_dispatched_in_order_after_a_restore",
    ),
    "remaining tubes dispatched in the wrong order": find_test(
        "tests/packages/server/jobs/test_work_budget.py",
        "test_remaining_tubes_are_dispatched_in_order",
    ),
    "run of puts mixes the tubes of sessions": find_test(
        "tests/packages/server/jobs/test_bulk_puts.py",
        "test_puts_of_sessions_with_different_tubes_are_different_bulk_puts",
    ),
    "damaged job keeps the credit of its subscription": find_test(
        "tests/packages/server/listeners/test_damaged_jobs.py", "test_subscription_keeps_its_credit"
    ),
    "refused worker keeps its job": find_test(
        "tests/packages/server/jobs/auth/test_users.py",
        "test_a_reservation_expires_when_its_worker_is_refused",
        operations.Delete,
        ["work"],
    ),
    "copied state never counts": find_test(
        "tests/packages/server/node/peers/comparison/test_rebuild.py",
        "test_node_that_differs_from_its_copy_and_from_the_third_node_is_rebuilt",
    ),
    "copy confirmed only by a scrub": find_test(
        "tests/packages/server/node/peers/comparison/test_rebuild.py",
        "test_copy_is_confirmed_when_the_third_node_returns",
    ),
    "vote overwritten by a record": find_test(
        "tests/packages/server/storage/test_vote.py",
        "test_vote_is_not_overwritten_by_an_earlier_record",
    ),
    "dispute forgotten": find_test(
        "tests/packages/server/node/peers/comparison/test_rebuild.py",
        "test_dispute_outlasts_the_digests_that_a_node_misses",
    ),
    "copied state outvotes a voter": find_test(
        "tests/packages/server/node/peers/comparison/test_rebuild.py",
        "test_copy_of_a_wrong_leader_does_not_outvote_the_correct_node",
        "last_id",
    ),
    "new session mistaken for the old one": find_test(
        "tests/packages/client/core/test_core.py", "test_new_session_is_recognized_by_its_number"
    ),
    "job dispatched in the middle of a removal": find_test(
        "tests/packages/server/jobs/test_properties.py",
        "test_a_group_continues_in_the_model_after_several_jobs_are_removed",
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", sorted(mutants.BY_TESTS))
def test_rare_mutants_are_detected_by_unit_tests(name):
    CAUGHT_BY[name]()
    with mutants.applied(name), pytest.raises((AssertionError, CorruptionError, ValueError)):
        CAUGHT_BY[name]()


def test_mutants_are_removed_completely():
    before = {
        name: [owner.__dict__[attribute] for owner, attribute, _ in patches]
        for name, patches in mutants.MUTANTS.items()
    }
    for name in mutants.MUTANTS:
        with mutants.applied(name):
            pass
    assert before == {
        name: [owner.__dict__[attribute] for owner, attribute, _ in patches]
        for name, patches in mutants.MUTANTS.items()
    }


@pytest.mark.parametrize("error", ["TypeError('1 argument')", "AttributeError('_number')"])
def test_outdated_mutant_does_not_count_as_detected(error, monkeypatch):
    outcome = SimpleNamespace(violation=f"bug: {error}")
    monkeypatch.setattr(sim_runner, "find_detecting_seed", lambda name, seeds: (1, outcome))
    monkeypatch.setattr(sim_runner, "_workers", ThreadPoolExecutor)
    console = Console(file=StringIO(), width=120)
    assert not sim_runner.run_mutants(["read round reused"], 1, 1, console)
    assert "does not match the current code" in console.file.getvalue()


@pytest.mark.load
@pytest.mark.parametrize("seed", ["3", "23"])
def test_replay_is_independent_of_hash_seed(seed):
    def replay(hash_seed: str) -> str:
        done = subprocess.run(
            [RAFTD, "sim", "--seed", seed, "--trace"],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        assert "leader in term 1" in done.stdout
        assert "violation: none" in done.stdout
        (line,) = [line for line in done.stdout.splitlines() if "trace hash: " in line]
        return line

    assert replay("1") == replay("4242")


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (["--trace"], "require a single run"),
        (["--seed", "3", "--mutants"], "cannot be combined with --mutants"),
        (["--seed", "3", "--jobs", "2"], "cannot be combined with --jobs"),
        (["--mutants", "--start", "4"], "which start with seed 1"),
        (["--lasting-fault", "--auto-membership"], "--lasting-fault cannot be combined"),
    ],
)
def test_conflicting_options_are_rejected(options, reason):
    done = CliRunner().invoke(main, ["sim", *options])
    assert (done.exit_code, reason in done.stderr) == (2, True)


@pytest.mark.load
def test_minimised_plan_contains_only_necessary_events():
    options = draw(1)
    with mutants.applied("token not checked"):
        events = plan(options)[:30]
        assert SeedRun(options, events).run().violation

        def fails(fewer):
            return bool(SeedRun(options, fewer).run().violation)

        least = minimise(events, fails)
        assert len(least) < 10
        for place in range(len(least)):
            assert not fails(least[:place] + least[place + 1 :])
