"""Observe a cluster under overload, and print measurements."""

from __future__ import annotations

from tests.processes.harness import ProcessCluster

ATTEMPTS = 3


def get_role_and_term(cluster: ProcessCluster, node: int) -> tuple[str, str]:
    stats = cluster.wait_for_stats(node)
    return stats["role"], stats["term"]


def print_result(capsys, text: str) -> None:
    with capsys.disabled():
        print(f"\n  {text}")
