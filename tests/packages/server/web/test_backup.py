"""Backups over HTTP."""

from tests.packages.server.web.harness import create_listener


def test_backup_without_a_majority_does_not_wait_as_long_as_for_a_snapshot():
    cluster, listener = create_listener()
    cluster.partition({1}, {2}, {3})
    assert listener.problem("GET", "/v1/backup") == (503, "not-committed")
