"""Deletion of the data that removed nodes have left in a slot."""

from __future__ import annotations

from typing import Any

from twisted.internet.threads import deferToThreadPool

from raftd.raft.core import Raft
from raftd.server.timers import PollingService
from raftd.storage.slots import SlotDirectories

_CHECK_S = 0.5


class Cleanup(PollingService):
    """Deletes the data of removed nodes once this node has a newer copy.

    A node is promoted after its predecessor's removal, so a log that is durable up to the promotion
    contains everything that the predecessor helped to commit.
    """

    def __init__(self, directories: SlotDirectories, raft: Raft, reactor: Any) -> None:
        super().__init__(reactor, _CHECK_S, self._check)
        self._directories = directories
        self._raft = raft
        self._reactor = reactor

    async def _check(self) -> None:
        raft, reactor = self._raft, self._reactor
        is_stored = 0 < raft.membership.index <= min(raft.log.commit_index, raft.log.durable_index)
        if not is_stored or raft.node not in raft.voters:
            return
        self.stopService()
        delete, cluster_id = self._directories.delete_removed, raft.membership.latest.cluster_id
        try:
            await deferToThreadPool(reactor, reactor.getThreadPool(), delete, cluster_id)
        except OSError as error:
            self._log.warn("cannot delete the data of a removed node: {error}", error=str(error))
            return
        for path in self._directories.find_removed():
            self._log.warn(
                "keeping {path}, which may be the last copy of another cluster's data; delete it "
                "when you no longer need it",
                path=path,
            )
