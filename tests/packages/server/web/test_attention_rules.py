"""The rules that decide what needs attention: a real queue with given figures."""

from random import Random
from types import SimpleNamespace

import msgspec
import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.figures import Figures
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.wire.peer import PeerStatusReply
from raftd.server.jobs.workflows.turns import find_next
from raftd.server.listeners.attention.progress import USUAL_WAIT_PERIOD_S
from raftd.server.listeners.attention.rules import (
    BASELINE_S,
    FAILING_PERIODS_S,
    NEW_DEATHS_S,
    TubeExamination,
    check_node,
    check_schedule,
)
from raftd.server.listeners.attention.symptoms import Harm
from tests.packages.server.node.monitoring.harness import Queue

WORKER = 1


def make_figures(seconds: int, completed: int = 0, failed: int = 0, **more) -> Figures:
    share = failed / (completed + failed) if completed + failed else None
    return Figures(seconds=seconds, completed=completed, failed=failed, failed_share=share, **more)


class Case(Queue):
    """The tube `t`, and the figures that its observations would have."""

    def __init__(self, ready: int = 0, **policy) -> None:
        super().__init__()
        self.entry(c.Features(9))
        self.run(c.Declare(7, "t"), c.Watch(WORKER, "t"))
        if policy:
            self.run(c.SetPolicies(7, [PolicyChange("t", Policy(**policy))]))
        if ready:
            self.put("t", ready)
        self.recent, self.minute = make_figures(300), make_figures(60)
        self.baseline, self.hour = make_figures(0), make_figures(3_600)
        self.errors, self.reserved_ms = [], 0

    def take_job(self) -> None:
        self.run(c.Reserve(WORKER, None))

    def flow(self, added: int, removed: int) -> Case:
        """Set the number of jobs per minute."""
        self.minute = make_figures(60, removed, added=added, removed=removed)
        self.recent = make_figures(300, 5 * removed, added=5 * added, removed=5 * removed)
        return self

    def examine(self, after_s: int = 120, free_memory_bytes: int | None = None) -> list:
        periods = {(60,): self.minute, BASELINE_S: self.baseline, (NEW_DEATHS_S,): self.hour}
        periods |= dict.fromkeys([(USUAL_WAIT_PERIOD_S,), *FAILING_PERIODS_S], make_figures(0))
        observations = SimpleNamespace(
            recent=lambda tube: self.recent,
            between=lambda tube, *period: periods[period],
            find_reserved_ms=lambda tube: self.reserved_ms,
            find_finished_ms=self.observations.find_finished_ms,
            find_ready_ms=self.observations.find_ready_ms,
            retries={},
            first_attempts={},
            ended=self.observations.ended,
            losses=self.observations.losses,
            errors=SimpleNamespace(find=lambda tube, now_ms: self.errors),
        )
        machine = self.machine
        now_ms = machine.now_ms + after_s * 1000
        tube = machine.tubes["t"]
        return TubeExamination(
            machine, observations, tube, now_ms, free_memory_bytes
        ).find_symptoms()

    def describe(self, *args) -> list[str]:
        return [
            f"{found.level}: {found.text} {found.detail}".strip() for found in self.examine(*args)
        ]

    def find_kinds(self, *args) -> list[str]:
        return [symptom.kind for symptom in self.examine(*args)]


# -- failures -------------------------------------------------------------------------------------


def fail(recent: tuple[int, int], baseline: tuple[int, int]) -> Case:
    """Return a case with these numbers of completed and failed attempts."""
    case = Case()
    case.recent, case.baseline = make_figures(300, *recent), make_figures(3_600, *baseline)
    return case


def test_risen_failures_name_the_task_and_the_error():
    case = fail((1_050, 357), (9_900, 100))
    error = SimpleNamespace(title="KeyError", tasks={"shop.pay": 9}, count_recent=lambda now: 9)
    case.errors = [error]
    case.recent = msgspec.structs.replace(case.recent, died=357)
    assert case.describe() == [
        "critical: 25% of the attempts fail (357 of 1,407), up from 1%. "
        "Most frequent error in shop.pay: KeyError"
    ]


@pytest.mark.parametrize(
    ("recent", "baseline", "levels"),
    [
        pytest.param((970, 30), (10_000, 0), ["warning"], id="one of many tasks"),
        pytest.param((0, 5), (60, 0), ["critical"], id="a quiet tube"),
        pytest.param((75, 25), (750, 250), ["warning"], id="high for an hour"),
        pytest.param((0, 50), (0, 0), ["critical"], id="no baseline"),
        pytest.param((85, 15), (850, 150), ["notice"], id="usual, but above a tenth"),
        pytest.param((51, 9), (850, 150), [], id="above a tenth, but few"),
        pytest.param((90, 10), (900, 100), [], id="usual"),
        pytest.param((90, 10), (0, 0), [], id="moderate without a baseline"),
        pytest.param((0, 4), (1_000, 0), [], id="few"),
        pytest.param((99_000, 100), (900_000, 0), [], id="a tiny share"),
        pytest.param((90, 10), (3, 0), [], id="a short baseline"),
        pytest.param((1_000, 0), (500, 500), [], id="recovered"),
    ],
)
def test_level_of_failures(recent, baseline, levels):
    assert [symptom.level for symptom in fail(recent, baseline).examine()] == levels


@pytest.mark.parametrize(
    ("died", "harm", "jobs"),
    [(0, Harm.AT_RISK, 600), (4, Harm.SOME_LOST, 4), (50, Harm.LOSING, 50)],
)
def test_harm_of_risen_failures_depends_on_the_jobs_that_die(died, harm, jobs):
    case = fail((400, 600), (10_000, 0))
    case.recent = msgspec.structs.replace(case.recent, died=died)
    assert [(symptom.harm, symptom.jobs) for symptom in case.examine()] == [(harm, jobs)]


def test_steady_failures_of_many_tubes_raise_no_alarm():
    random, case = Random(1), Case()

    def draw(seconds: int, attempts: int, share: float) -> Figures:
        failed = sum(random.random() < share for _ in range(attempts))
        return make_figures(seconds, attempts - failed, failed)

    for _ in range(3_000):
        attempts, share = random.choice((5, 20, 100, 300)), random.choice((0.001, 0.01, 0.03))
        case.recent, case.baseline = draw(300, attempts, share), draw(3_600, 5 * attempts, share)
        assert case.examine() == [], (case.recent, case.baseline)


# -- workers --------------------------------------------------------------------------------------


def test_overdue_jobs_without_workers_are_critical_if_the_tube_had_workers():
    case = Case(ready=3)
    text = "No worker is taking jobs: 3 waiting, the oldest for 6 min."
    assert case.describe(360) == [f"warning: {text}"]
    case.reserved_ms = case.machine.now_ms
    assert case.describe(360) == [f"critical: {text} The last job was reserved 6 min ago."]
    assert [symptom.level for symptom in case.examine(120)] == ["warning"]


def test_new_jobs_and_jobs_that_have_just_become_due_need_no_worker_yet():
    assert Case(ready=3).examine(10) == []
    case = Case()
    case.perform(o.Put("t", [o.NewJob(1, 600_000, 60_000, b"x")]))
    case.machine.now_ms += 600_000
    case.run()
    assert case.machine.tubes["t"].unblocked == 1
    assert (case.find_kinds(10), case.find_kinds(40)) == ([], ["no-workers"])


def test_busy_and_polling_workers_count_as_workers():
    busy, polling, releasing = Case(ready=3), Case(ready=3), Case(ready=3)
    busy.take_job()
    polling.minute = make_figures(60, 1)
    releasing.reserved_ms = 100_000
    assert busy.examine() == polling.examine() == releasing.examine() == []


def test_paused_tube_does_not_lack_workers():
    case = Case(ready=100)
    case.perform(o.Pause("t", 600_000))
    assert case.examine() == []
    assert case.flow(20, 0).describe()[0].endswith("The tube is paused.")


# -- backlogs and limits --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("policy", "free_memory_bytes", "level", "forecast"),
    [
        ({}, None, "warning", ""),
        ({"max_jobs": 700}, None, "critical", " It will reach max_jobs in about 10 min."),
        ({"max_bytes": 10_900}, None, "warning", " It will reach max_bytes in about 3 h."),
        ({"max_jobs": 10**9}, None, "warning", ""),
        (
            {"max_jobs": 700},
            351 * 300,
            "critical",
            " It will reach the memory limit in about 5 min.",
        ),
    ],
)
def test_growing_backlog_has_the_time_to_the_nearest_limit(
    policy, free_memory_bytes, level, forecast
):
    assert Case(100, **policy).flow(90, 30).describe(120, free_memory_bytes) == [
        f"{level}: The backlog of 100 jobs grows by 60 a minute.{forecast}"
    ]


def test_shrinking_backlog_has_the_time_until_it_is_drained():
    case = Case(ready=100).flow(90, 30)
    case.minute = make_figures(60, 40, added=30, removed=40)
    assert case.describe() == ["notice: The backlog of 100 jobs will be drained in about 10 min."]


@pytest.mark.parametrize(
    ("ready", "added", "removed", "waited_s"),
    [
        pytest.param(100, 90, 30, 5, id="a burst"),
        pytest.param(100, 1_000, 990, 120, id="steady"),
        pytest.param(100, 0, 60, 120, id="soon drained"),
        pytest.param(2, 90, 30, 120, id="mostly delayed jobs"),
    ],
)
def test_harmless_backlog_is_not_reported(ready, added, removed, waited_s):
    assert Case(ready).flow(added, removed).examine(waited_s) == []


def test_full_tube_states_the_fate_of_jobs():
    assert Case(98, max_jobs=100).flow(60, 30).describe() == [
        "critical: The tube is full: 98 of 100 jobs (max_jobs). New jobs are rejected at the limit."
    ]
    assert Case(100, max_bytes=100, overflow="drop_oldest").flow(60, 60).describe() == [
        "warning: The tube is full: 100 of 100 bytes (max_bytes). "
        "The oldest jobs are dropped to make room."
    ]


def test_limit_that_costs_no_job_is_not_reported():
    assert Case(90, max_jobs=100).examine(0) == []
    assert Case(100, max_jobs=100, overflow="drop_oldest").examine(0) == []
    single = Case(1, max_jobs=1)
    single.take_job()
    assert single.examine() == []


# -- running times --------------------------------------------------------------------------------


def slow_down(
    ready: int, median_s: float, usual_s: tuple[float, float], attempts: int = 50
) -> Case:
    case = Case(ready)
    case.minute = make_figures(60, 1)
    case.recent = make_figures(300, attempts, run_p50_s=median_s)
    case.baseline = make_figures(3_600, 500, run_p50_s=usual_s[0], run_p95_s=usual_s[1])
    return case


def test_slow_jobs_are_a_warning():
    text = (
        "Jobs run more slowly: the median is 4.0 s, up from 300 ms. "
        "Check the services that the jobs use, and recent deployments."
    )
    assert slow_down(0, 4, (0.3, 0.5)).describe() == [f"warning: {text}"]
    assert slow_down(5, 4, (0.3, 4)).describe() == [f"warning: {text}"]


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param((0, 0.1, (0.01, 0.02)), id="still fast"),
        pytest.param((0, 60, (50, 51)), id="always slow"),
        pytest.param((0, 4, (0.3, 5)), id="fast and slow tasks"),
        pytest.param((0, 4, (0.3, 0.5), 3), id="few attempts"),
    ],
)
def test_usual_running_times_are_not_reported(arguments):
    assert slow_down(*arguments).examine() == []


# -- groups and dead jobs -------------------------------------------------------------------------


def put_in_group(case: Case, group: str, count: int) -> None:
    case.perform(o.Put("t", [o.NewJob(1, 0, 60_000, b"x")] * count, group=group))


def kill_next_job(case: Case) -> None:
    id = find_next(case.machine, case.machine.tubes["t"], case.machine.now_ms).id
    case.take_job()
    case.perform(o.DeadLetter([(id, 0)]))


def test_held_groups_name_the_job_that_blocks_most():
    case = Case(is_ordered=True, holds_on_dead=True, dead_letter="dead")
    put_in_group(case, "a", 2)
    kill_next_job(case)
    assert case.examine()[0].text == "The group “a” is held: 1 job blocked."
    put_in_group(case, "b", 30)
    kill_next_job(case)
    (held,) = case.examine()
    assert (held.text, held.job) == ("The group “b” and 1 more are held: 30 jobs blocked.", 3)


def test_group_that_waits_for_its_running_job_is_not_held():
    case = Case(is_ordered=True, holds_on_dead=True)
    put_in_group(case, "a", 30)
    case.take_job()
    assert case.examine() == []


@pytest.mark.parametrize("dead_letter", ["", "dead"])
def test_dead_jobs_are_reported_while_they_are_new_and_exist(dead_letter):
    case = Case(1, max_attempts=1, dead_letter=dead_letter)
    kill_next_job(case)
    assert case.examine() == []
    case.hour = make_figures(3_600, died=1)
    assert case.describe() == ["warning: 1 job died in the last hour."]
    case.run(c.Delete(WORKER, 1))
    assert case.examine() == []


def test_dead_letter_tube_needs_no_workers():
    case = Case()
    case.run(c.SetPolicies(7, [PolicyChange("source", Policy(dead_letter="t"))]))
    case.put("source", 1)
    case.run(c.ReserveJob(WORKER, 1), c.Perform(WORKER, o.DeadLetter([(1, 0)])))
    assert case.machine.tubes["t"].unblocked == 1
    assert case.examine() == []


# -- schedules and nodes --------------------------------------------------------------------------


def test_schedule_is_reported_after_a_minute_without_its_job():
    assert check_schedule(3, 70, 0).text == "The schedule has missed 3 occurrences in a row."
    assert check_schedule(0, 0, 300).text == "The schedule is 5 min overdue."
    assert check_schedule(3, 20, 2) is None


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"memory_bytes": None, "max_memory_bytes": None}, []),
        ({"memory_bytes": 850}, []),  # with data that can be evicted
        ({"memory_bytes": 950}, ["warning: The queue uses 85% of the memory limit."]),
        ({"memory_bytes": 1_100}, ["critical: The queue uses 100% of the memory limit."]),
        ({"free_bytes": 150 << 20}, ["warning: Disk space is low: 150 MiB are free."]),
        ({"is_low_on_disk": True}, ["critical: Disk space is low: 1,024 MiB are free."]),
        ({"is_lagging": True}, ["critical: The node cannot keep up with the cluster."]),
        ({"commit_index": 50}, []),
        (
            {"commit_index": 5_000},
            ["warning: The node is replaying its log: 5,000 entries remain."],
        ),
        ({"slow_write_s": 0.02}, []),
        ({"slow_write_s": 0.3}, ["warning: The disk is slow: writes take up to 300 ms."]),
    ],
)
def test_node_near_a_limit(changes, expected):
    status = PeerStatusReply(
        "leader", 1, 1, 0, 0, 0, {}, 0, 0, 0, 1 << 30, False, False, 0, 0, "", "", 200, 1_000
    )
    found = check_node(msgspec.structs.replace(status, **changes), 100, 100 << 20)
    assert [f"{symptom.level}: {symptom.text}" for symptom in found] == expected
