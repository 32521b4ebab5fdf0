"""Worker processes, and the functions that they run."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from raftd.client import Client
from raftd.testing.local_cluster import wait_for
from tests.support.forks import ForkedProcess
from tests.support.paths import ROOT

#: The setup for a worker that runs its jobs in its only process, as on macOS.
NO_SUPERVISOR = "import raftd.work.startup.launch as launch; launch.IS_LINUX = False"
TASKS = """
import asyncio, functools, multiprocessing, os, signal, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path
from raftd.client import Client, Successor
from raftd.work import Bury, DeadLetter, Retry, Snooze

# Waiting jobs poll the file: the other process sends no event. Sleeps of 600 s are interrupted.
def note(text):
    with open("notes", "a") as notes:
        notes.write(text + "\\n")

def notes():
    return Path("notes").read_text() if Path("notes").exists() else ""

def work(job):
    note("begun " + job.text)
    odd(job.text)
    decide(job)
    note("done " + job.text)

def delete_in_background(job):
    work(job)
    job.delete(wait=False)

def decide(job):
    verb, _, argument = job.text.partition(" ")
    if verb == "raise":
        raise ValueError(argument)
    if verb == "nested":
        group = ExceptionGroup(argument, [ValueError(argument)])
        group.__context__ = OSError(argument)
        group.add_note(argument)
        raise RuntimeError(argument) from group
    if verb == "exit":
        sys.exit(3)
    if verb == "snooze" and job.attempts == 0 and "snoozed" not in notes():
        note("snoozed")
        raise Snooze(0.01)
    if verb == "retry" and job.attempts < 2:
        raise Retry(0.01, "not yet")
    if verb == "reject":
        raise DeadLetter("invalid")
    if verb == "dead":
        raise Bury("no such address")
    if verb == "delete":
        job.delete()
    if verb == "kill":
        if job.attempts == 0:
            os.kill(os.getpid(), signal.SIGKILL)
    # An ordinary function can only poll for these conditions.
    if verb == "wait":
        while f"go {argument}" not in notes():
            time.sleep(0.02)
    if verb == "lost":
        while not job.lost:
            time.sleep(0.02)
        note("job lost")
    if verb in ("finish", "abort"):
        while not job.cancelled:
            time.sleep(0.02)
        if verb == "abort":
            raise InterruptedError
    if verb == "hang":
        with ThreadPoolExecutor() as pool:  # Python waits for this thread when it exits
            pool.submit(time.sleep, 600).result()

def decorated(function):
    @functools.wraps(function)
    def wrapper(job):
        return function(job)
    return wrapper

@decorated
async def wrapped(job):
    note("it ran")

def generator(job):
    note("it ran")
    yield

class Odd(Exception):
    def __str__(self):
        raise ZeroDivisionError

class OddEnd(BaseException):
    pass

def odd(verb):
    if verb == "past":
        raise Snooze(-0.5)
    if verb == "past-retry":
        raise Retry(-1, "it is past")
    if verb == "decimal":
        raise Snooze(Decimal("0.01"))
    if verb == "decimal-retry":
        raise Retry(Decimal("0.01"), "not a float")
    if verb == "surrogate":
        raise ValueError("no file " + os.fsdecode(b"\\xff.txt"))
    if verb == "odd":
        raise Odd
    if verb == "odd-end":
        raise OddEnd
    if verb == "pool":
        with multiprocessing.get_context("fork").Pool(2) as pool:
            assert pool.map(abs, [-1, -2]) == [1, 2]

async def throw(error):
    raise error

async def end_badly(verb):
    if verb == "task-group":
        async with asyncio.TaskGroup() as group:
            group.create_task(throw(ValueError("down")))
    if verb == "nested-exit":
        await asyncio.gather(throw(SystemExit(2)))
    if verb == "nested-interrupt":
        await asyncio.create_task(throw(KeyboardInterrupt()))
    if verb in ("self-cancel", "late-cancel"):
        asyncio.current_task().cancel()
    if verb == "self-cancel":
        await asyncio.sleep(600)
    if verb == "stop-loop":
        asyncio.get_running_loop().stop()
    if verb == "cancel-all":
        for task in asyncio.all_tasks():
            task.cancel()
        await asyncio.sleep(600)

async def work_async(job):
    note("begun " + job.text)
    odd(job.text)
    await end_badly(job.text)
    if job.text == "thread":
        await asyncio.to_thread(lambda: note("in a thread") or time.sleep(600))
    if job.text == "convert":
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            raise RuntimeError("aborted")
    verb, _, argument = job.text.partition(" ")
    if verb == "stubborn":
        while True:
            try:
                await asyncio.sleep(600)
            except asyncio.CancelledError:
                note("not cancelled")
    while verb == "block":
        time.sleep(0.5)  # Python handles a signal that arrives just before a sleep only after it
    if verb in ("wait", "lost"):
        try:
            while f"go {argument}" not in notes():
                await asyncio.sleep(0.02)
        except asyncio.CancelledError:
            note("cancelled " + job.text)
            raise
    elif verb in ("finish", "abort"):
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            if verb == "abort":
                raise
    elif verb == "cancel":
        raise asyncio.CancelledError
    elif verb == "delete":
        await job.delete()
    else:
        decide(job)
    note("done " + job.text)

def evaluate(job):
    return eval(job.text)

async def evaluate_async(job):
    return eval(job.text)

def put_next(job):
    if count := int(job.text):
        with Client(job.headers["url"]) as queue:
            queue.put(job.tube, str(count - 1), headers=job.headers)
    note("done " + job.text)

async def put_next_async(job):
    await asyncio.to_thread(put_next, job)

def split(job):
    if job.children:
        note(f"{job.children.done} done: {[result.text for result in job.child_results()]}")
    elif job.text == "first":
        job.put_sibling(job.tube, "sibling")
        job.delete(job.group, put=[Successor(job.tube, "successor", parent=job.parent)])
    return job.text

async def split_async(job):
    if job.children:
        note(f"{job.children.done} done: {[result.text for result in await job.child_results()]}")
    elif job.text == "first":
        await job.put_sibling(job.tube, "sibling")
        await job.delete(job.group, put=[Successor(job.tube, "successor", parent=job.parent)])
    return job.text

def step(job):
    note("step " + job.text)
    job.delete(put=[Successor(job.tube + ".next", job.text + "+")])

async def step_async(job):
    note("step " + job.text)
    await job.delete(put=[Successor(job.tube + ".next", job.text + "+")])

def repeat(job):
    note("begun " + job.text)
    if job.text == "retry" and job.attempts < 5:
        raise Retry(0)
    if job.text == "snooze" and job.reserves <= 5:
        raise Snooze(0)
    if job.text == "hang":
        time.sleep(0.2)  # the duration of an attempt determines its backoff and yield
        raise TimeoutError
    note("done " + job.text)

no_function = 3
"""


class _WorkerLog:
    """The log of a worker process."""

    pid: int
    stderr: IO[str]

    def read_until(self, text: str) -> str:
        """Return the log up to the line that contains `text`. Kill the worker if it is missing."""
        log = ""
        with self.deadline():
            while text not in log and (line := self.stderr.readline()):
                log += line
        assert text in log
        return log

    @contextmanager
    def deadline(self) -> Iterator[None]:
        """Kill the worker's process group if the block takes a minute."""
        timer = threading.Timer(60, os.killpg, (self.pid, signal.SIGKILL))
        timer.start()
        try:
            yield
        finally:
            timer.cancel()


class Worker(_WorkerLog, ForkedProcess):
    """A `raftd work` process with a pipe for its log. Its standard output is the file `output`."""

    def __init__(self, *arguments: str, cwd: Path) -> None:
        reader, writer = os.pipe()
        with (
            open(os.devnull, "rb") as nothing,
            open(cwd / "output", "ab") as output,
            open(writer, "wb") as errors,
        ):
            super().__init__(["raftd", "work", *arguments], (nothing, output, errors), cwd)
        self.stderr = open(reader)  # noqa: SIM115 - the fixture closes it


class _NewWorker(_WorkerLog, subprocess.Popen):
    """A worker that is not forked from a process that has imported raftd."""


class Workers:
    """`raftd work` processes in a directory with the functions above."""

    def __init__(self, directory: Path, url: str, tube: str) -> None:
        self.directory = directory
        self.tube = tube
        self.url = url
        self.processes: list[Worker | _NewWorker] = []
        (directory / "tasks.py").write_text(TASKS)

    def start(self, *arguments: str) -> Worker:
        """Start a worker in its own process group, as a terminal does."""
        return self.start_app("--tube", self.tube, "--retry-delay", "0.05", *arguments)

    def start_app(self, *arguments: str) -> Worker:
        """Start a worker whose `arguments` choose the tubes."""
        process = Worker("--url", self.url, *arguments, cwd=self.directory)
        self.processes.append(process)
        return process

    def start_after(self, setup: str, *arguments: str) -> _NewWorker:
        """Start a worker in a new interpreter, which first runs the code `setup`."""
        code = f"{setup}; from raftd.cli.main import main; main()"
        process = _NewWorker(
            [
                sys.executable,
                "-c",
                code,
                "work",
                "--tube",
                self.tube,
                "--url",
                self.url,
                *arguments,
            ],
            cwd=self.directory,
            env=os.environ | {"PYTHONPATH": str(ROOT)},
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.processes.append(process)
        return process

    def close(self) -> None:
        """Kill the workers that still run."""
        for process in self.processes:
            with suppress(ProcessLookupError):  # remaining child processes would keep the pipe open
                os.killpg(process.pid, signal.SIGKILL)
            process.wait(30)
            process.stderr.close()

    def run_burst(self, *arguments: str) -> str:
        """Run a worker until no job is ready, and return its log."""
        status, log = self.wait(self.start(*arguments, "--burst"))
        assert status == 0, log
        return log

    def note(self, text: str) -> None:
        with (self.directory / "notes").open("a") as notes:
            notes.write(text + "\n")

    def notes(self) -> str:
        path = self.directory / "notes"
        return path.read_text() if path.exists() else ""

    def wait_for(self, text: str, times: int = 1) -> None:
        wait_for(lambda: self.notes().count(f"{text}\n") >= times, 20, f"{text!r} is in the notes")

    def stop(self, process: Worker, number: int = signal.SIGTERM) -> tuple[int, str]:
        """Send a signal to `process`. Return its exit status and its log."""
        process.send_signal(number)
        return self.wait(process)

    def wait(self, process: Worker) -> tuple[int, str]:
        with process.deadline():
            log = process.stderr.read()
        return process.wait(30), log


def are_deleted(queue: Client, *jobs: int) -> bool:
    return all(queue.peek(job) is None for job in jobs)


def put_failed_job(queue: Client, tube: str, body: str, failures: int) -> int:
    """Put a job with `failures` failed attempts. It is delayed until it is kicked."""
    id = queue.put(tube, body)
    for _ in range(failures):
        queue.reserve(tube).fail(unless_backoff=True)  # without the default backoff
    queue.reserve(tube).release(600)
    return id


def has_exited(pid: int) -> bool:
    try:
        return " Z " in Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return True


def list_children(pid: int) -> list[int]:
    return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def count_workers(queue: Client, workers: Workers) -> int:
    """Return the number of workers that reserve jobs."""
    stats = queue.stats(workers.tube)
    return stats.watching if stats is not None else 0
