"""Follow the README in the current directory, like a new user.

    python3 -m tests.documents.quick_start STEP...

`serve` and `uv` start a node with the README's command, and run a job through it. `test` runs the
tests while the last node and its worker are still running. `twistd` checks the installed plugin.
Each command runs in a new shell. This module needs only the standard library.
"""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.documents.shell import Example, find_examples, make_user_environment

README = Path("README.md").read_text(encoding="utf-8")
EXAMPLES = list(find_examples(README))
_HTTP_ADDRESS = ("127.0.0.1", 11303)
#: The time for a command, including its downloads.
_TIMEOUT_S = 900


def find_example(text: str) -> Example:
    (example,) = (example for example in EXAMPLES if text in example.command)
    return example


def format_second_terminal(command: str) -> str:
    """Return `command`, preceded by the set-up that the README shows for the second terminal."""
    return f"{EXAMPLES[EXAMPLES.index(find_example('raftd put')) - 1].command} && {command}"


def is_shown(example: Example, output: str) -> bool:
    """Return whether `output` is as in the README, apart from the job's ID."""
    return Example(example.command, re.sub(r"\b1\b", "…", example.output)).matches(output)


def is_served(path: str) -> bool:
    with suppress(OSError):
        connection = HTTPConnection(*_HTTP_ADDRESS, timeout=30)
        connection.request("GET", path)
        return connection.getresponse().status == 200
    return False


@contextmanager
def open_terminal(command: str, is_ready: Callable[[str], bool]) -> Iterator[Path]:
    """Run a command until the context ends. Yield the file with its output once `is_ready`."""
    print(f"$ {command}", flush=True)
    with TemporaryDirectory() as directory, (log := Path(directory, "log")).open("w") as output:
        shell = subprocess.Popen(
            ["sh", "-c", f"trap : TERM; {command}"],  # the shell outlasts the command
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=make_user_environment(),
            start_new_session=True,
        )
        try:
            wait_until(lambda: is_ready(log.read_text()) or shell.poll() is not None)
            assert shell.poll() is None, f"the command exited with status {shell.returncode}"
            yield log
        except BaseException:
            print(log.read_text())
            raise
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGTERM)
            shell.wait(_TIMEOUT_S)


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)  # other processes do not signal changes


def open_node(command: str):
    with socket.socket() as probe:
        assert probe.connect_ex(_HTTP_ADDRESS), "stop the program that uses the default ports"
    return open_terminal(command, lambda _: is_served("/readyz"))


def put_job() -> None:
    put = find_example("raftd put")
    command = format_second_terminal(put.command)
    print(f"$ {command}", flush=True)
    output = subprocess.check_output(command, shell=True, text=True, timeout=_TIMEOUT_S)
    assert output.strip().isdigit(), output


@contextmanager
def run_quick_start(command: str) -> Iterator[Path]:
    """Start a node with `command`, and run a job. Yield the file with the worker's output."""
    work = find_example("raftd work")
    with open_node(command):
        source, name = re.search(r"```python\n(# (\w+\.py)\n.*?)```", README, re.DOTALL).groups()
        Path(name).write_text(source)
        put_job()
        command = format_second_terminal(work.command)
        with open_terminal(command, lambda output: is_shown(work, output)) as log:
            yield log


def run_tests() -> None:
    command = find_example("pytest").command
    print(f"$ {command}", flush=True)
    began = time.monotonic()
    result = subprocess.run(
        command, shell=True, text=True, stdout=subprocess.PIPE, timeout=_TIMEOUT_S
    )
    output = result.stdout.rpartition("Successfully installed")[2]
    print(f"{output}the command took {time.monotonic() - began:.0f} s", flush=True)
    assert result.returncode == 0
    assert "skipped" not in output.splitlines()[-1], "mark the skipped tests as `extended`"


def check_plugin() -> None:
    """Run a job through a node that twistd has started outside the checkout."""
    with TemporaryDirectory() as directory:
        command = f"cd {directory} && {find_example('twistd').command}"
        with open_node(format_second_terminal(command)):
            put_job()


def main(steps: list[str]) -> None:
    commands = {
        "serve": find_example("&& raftd serve").command,
        "uv": re.search(r"`(uv run [^`]+)`", README)[1],
    }
    worker_log = None
    with ExitStack() as terminals:
        for step in steps:
            if step == "test":
                run_tests()
                if worker_log:  # the tests have installed raftd again
                    put_job()
                    wait_until(lambda log=worker_log: log.read_text().count(": done") == 2)
                    assert is_served("/"), "the node does not serve the dashboard"
                continue
            terminals.close()
            worker_log = None
            if step == "twistd":
                check_plugin()
            else:
                worker_log = terminals.enter_context(run_quick_start(commands[step]))


if __name__ == "__main__":
    main(sys.argv[1:] or sys.exit(__doc__))
