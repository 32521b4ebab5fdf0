"""The causes for which a result can be missing, and how to bring each about."""

from typing import Any

from raftd.testing.local_cluster import wait_for

MEMORY_BYTES = 4 << 20
#: A part of the message, and the policy and the return value that cause it.
CAUSES = {
    "not retained": ({"retain_s": 0}, 42),
    "has expired": ({"retain_s": 0.001}, 42),
    "was evicted": ({"retain_s": None}, "x" * 200_000),
    "too large": ({}, "x" * (2 << 20)),
    "not be converted": ({}, object()),
}


def lose_result(queue, id, cause):
    """Wait until the result of a done job is missing."""

    def is_missing():
        if cause == "was evicted":
            queue.put("flood", "")
            queue.reserve("flood").delete(bytes(500_000))
        return queue.wait(id, 20).result_gone

    wait_for(is_missing, 20, "the loss of the result")


def declare(app, cause):
    policy, value = CAUSES[cause]

    def produce() -> Any:
        return value

    return app.task(name="produce", **policy)(produce)
