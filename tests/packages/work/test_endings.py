"""However a function ends, only its own job is affected."""

import pytest

from raftd.testing.local_cluster import wait_for

pytestmark = [pytest.mark.extended, pytest.mark.slow]

#: The class of the error that each job fails with, or "" if the job is done.
ERRORS = {
    "task-group": "ExceptionGroup",
    "nested-exit": "SystemExit",
    "nested-interrupt": "KeyboardInterrupt",
    "self-cancel": "CancelledError",
    "late-cancel": "",
    "stop-loop": "",
}


@pytest.fixture(params=["asyncio", "threads"])
def functions(request, queue, workers):
    """The arguments for a worker of each kind that runs `async def` functions."""
    queue.set_policy(workers.tube, {"max_attempts": 1, "retain_s": 600})
    ordinary = [f"{workers.tube}.other=tasks:work"] if request.param == "threads" else []
    return ["tasks:work_async", *ordinary]


def test_each_ending_of_a_task_affects_only_its_job(functions, queue, workers):
    neighbor, *ids = queue.put_many(workers.tube, ["wait a", *ERRORS])
    process = workers.start(*functions, "--concurrency", "2")
    results = [queue.wait(id, 20) for id in ids]
    workers.note("go a")
    assert [result.error.partition(":")[0] for result in results] == list(ERRORS.values())
    assert queue.wait(neighbor, 20).outcome == "done"
    status, log = workers.stop(process)
    assert (status, workers.notes().count("begun")) == (0, 1 + len(ERRORS)), log
    assert "the worker is stopping" not in log
    assert "Task was destroyed" not in log


def test_function_cannot_cancel_the_tasks_of_the_worker(functions, queue, workers):
    bad, healthy = queue.put_many(workers.tube, ["cancel-all", "healthy"])
    workers.run_burst(*functions)
    assert (queue.peek(bad).error, queue.result(healthy).outcome) == ("CancelledError", "done")


@pytest.mark.parametrize(("status", "processes"), [(0, "1"), (2, "2")])
def test_exit_status_of_a_function_does_not_stop_the_worker(status, processes, queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 1})
    bad = queue.put(workers.tube, f"os._exit({status})")
    process = workers.start("tasks:evaluate", "--processes", processes)
    process.read_until(f"exited with status {status}; restarting it")
    wait_for(lambda: queue.peek(bad).state == "buried", 20, "the job is buried")
    assert queue.wait(queue.put(workers.tube, "1"), 20).outcome == "done"
    assert workers.stop(process)[0] == 0


def test_exception_whose_message_calls_exit_fails_only_its_job(queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 1, "retain_s": 600})
    error = "type('Exiting', (Exception,), {'__str__': lambda self: sys.exit()})"
    bad, healthy = queue.put_many(workers.tube, [f"(_ for _ in ()).throw({error})", "1"])
    workers.run_burst("tasks:evaluate")
    assert (queue.peek(bad).error, queue.result(healthy).outcome) == ("Exiting", "done")


def test_worker_runs_with_a_closed_standard_output(queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 1, "retain_s": 600})
    job = queue.put(workers.tube, "os.path.samestat(os.fstat(1), os.stat(os.devnull))")
    setup = "import os, sys; os.close(1); sys.stdout = None"
    status, log = workers.wait(workers.start_after(setup, "tasks:evaluate", "--burst"))
    assert status == 0, log
    assert queue.result(job).text == "true"


def test_background_process_of_a_command_causes_no_error_at_the_exit(queue, workers):
    queue.put(workers.tube, "")
    command = "sh -c 'sleep 10 &'"
    _, log = workers.wait(workers.start_after("pass", "--exec", command, "--burst"))
    assert ": done, " in log
    assert "Traceback" not in log
