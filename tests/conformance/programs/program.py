"""The Python client in the conformance suite. `raftd work` runs `handle`."""

import asyncio
import os
import signal
import sys

from raftd.client import Client, RaftdError, Successor
from raftd.work import Bury, DeadLetter, Retry, Snooze


def say(line):
    """Write a line at once. `print` can write twice, with a line of the worker's log in between."""
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


async def handle(job):
    say(f"start {job.id} {job.attempts + 1}")
    action, _, argument = job.text.partition(" ")
    match action:
        case "fail":
            raise ValueError(argument)
        case "retry":
            raise Retry(600, argument)
        case "snooze":
            raise Snooze(600)
        case "bury":
            raise Bury(argument)
        case "dead-letter":
            raise DeadLetter(argument)
        case "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        case "step":
            await job.delete(put=[Successor(argument, "return")])
        case "hang":
            try:
                await asyncio.Event().wait()
            finally:
                say(f"stop {job.id}")
    return argument


def put(tube, count):
    with Client(timeout=60) as queue:
        for number in range(int(count)):
            try:
                say(f"put {queue.put(tube, f'return {number}')}")
            except RaftdError as error:
                say(f"error {type(error).__name__}")


if __name__ == "__main__":
    put(*sys.argv[1:])
