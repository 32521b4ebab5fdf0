"""For each duty of a client, the suite fails a client that neglects only that duty."""

from contextlib import ExitStack

import pytest

from raftd.common.errors import RaftdError
from tests.protocols.conformance import cases
from tests.protocols.conformance.harness import PYTHON, CaseRunner, ClientCommands, list_selected

pytestmark = [pytest.mark.load, pytest.mark.long]

#: For each duty in `programs/negligent.py`, the case that must fail, and a part of its message.
DUTIES = {
    "verify the authority": (cases.certificate_of_another_authority_is_refused, "has accepted"),
    "verify the host": (cases.certificate_of_another_host_is_refused, "has accepted"),
    "ping": (cases.idle_worker_keeps_its_connection_and_receives_jobs, "the start of a job"),
    "touch": (cases.running_and_prefetched_jobs_are_renewed, "the running job has timed out"),
    "touch prefetched jobs": (cases.running_and_prefetched_jobs_are_renewed, "prefetched job has"),
    "touch after reconnecting": (cases.lost_stop_notice_is_recovered, "the interruption"),
    "limit the time to connect": (cases.attempt_to_connect_times_out, "the second connection"),
    "discover nodes": (cases.worker_leaves_a_frozen_node, "the start of a job"),
    "prefer the URL": (cases.client_returns_to_the_address_in_its_url, "has preferred"),
    "respect discover=false": (
        cases.client_without_discovery_waits_for_the_address_in_its_url,
        "has used a discovered address",
    ),
    "overlap attempts": (
        cases.worker_keeps_its_job_while_the_balancer_of_hidden_members_restarts,
        "the session has expired",
    ),
    "leave a frozen node": (cases.worker_leaves_a_frozen_node, "the start of a job"),
    "back off": (cases.attempts_to_connect_back_off, "too many attempts"),
    "limit the backoff": (cases.attempts_to_connect_back_off, "a session would have expired"),
    "resend with the same IDs": (cases.put_is_applied_once_if_its_reply_is_lost, "was repeated"),
    "repeat waits": (cases.wait_reports_outcomes_and_survives_a_reconnection, "the reply to a"),
    "repeat no put in a new session": (
        cases.put_is_not_repeated_after_its_session_has_expired,
        "was repeated",
    ),
    "interrupt lost jobs": (cases.worker_continues_after_its_session_has_expired, "interruption"),
    "subscribe in a new session": (
        cases.worker_continues_after_its_session_has_expired,
        "the second attempt",
    ),
    "confirm replies": (cases.burst_of_keyed_puts, "puts have failed"),
    "limit pending requests": (cases.burst_of_keyed_puts, "puts have failed"),
    "send put options": (cases.put_options, "an option was ignored"),
    "take the defaults of a policy": (cases.put_takes_the_defaults_of_the_policy, "was ignored"),
    "run handlers concurrently": (cases.handlers_run_concurrently_up_to_the_limit, "four running"),
    "limit running handlers": (cases.handlers_run_concurrently_up_to_the_limit, "too many"),
    "declare the concurrency": (cases.crash_fails_only_the_running_job, "the end of the jobs"),
    "report the start": (cases.time_limit_applies_to_a_prefetched_job, "the time limit"),
    "skip cancelled jobs": (
        cases.cancel_stops_a_running_job_and_skips_a_prefetched_job,
        "timed out waiting for job",
    ),
    "skip expired jobs": (cases.prefetched_job_does_not_start_after_its_time_to_live, "has run"),
    "respect limits": (cases.no_prefetching_from_a_tube_with_a_limit, "was prefetched"),
    "respect a single attempt": (cases.no_prefetching_from_a_tube_with_one_attempt, "prefetched"),
    "leave an isolated node": (cases.clients_leave_an_isolated_node, "the start of a job"),
    "limit the time for a hello": (cases.clients_leave_an_isolated_node, "the second connection"),
    "leave a draining node": (cases.producer_leaves_a_draining_node, "puts have failed"),
}
_THREADS = {"run handlers concurrently": "1", "limit running handlers": "6"}


def find_run(duty):
    def convert(command):
        command = command.replace("program.py", "negligent.py").replace("program:", "negligent:")
        command = command.replace("{concurrency}", _THREADS.get(duty, "{concurrency}"))
        return f"env NEGLECTED_DUTY='{duty}' {command}"

    return DUTIES[duty][0], ClientCommands(*map(convert, PYTHON))


@pytest.fixture(scope="module")
def runner(request, tmp_path_factory):
    runs = [find_run(**each) for each in list_selected(request)]
    with ExitStack() as stack:
        yield CaseRunner(tmp_path_factory.mktemp("negligence"), stack, runs)


@pytest.mark.parametrize("duty", DUTIES)
def test_negligent_client_fails(runner, duty):
    with pytest.raises((AssertionError, RaftdError)) as failure:
        runner.finish(*find_run(duty))
    output = "\n".join(getattr(failure.value, "__notes__", ()))
    assert DUTIES[duty][1] in str(failure.value), output
    assert "Traceback" not in output  # a client that crashes would fail any case
