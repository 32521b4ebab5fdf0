"""The interface through which `raftd work MODULE:APP` runs an application of `raftd.tasks`."""

from __future__ import annotations

from abc import ABC, abstractmethod

from raftd.client import Client
from raftd.work.options import JobFunction
from raftd.work.startup.lifespans import Lifespans


class WorkerApplication(ABC):
    """A set of tubes with their handlers, and the steps that precede the first job."""

    #: The URL of the cluster, or None for $RAFTD_URL. The worker's --url replaces it.
    url: str | None

    @abstractmethod
    def list_handlers(self) -> dict[str, JobFunction]:
        """Return the handler of each tube."""

    @abstractmethod
    def prepare_cluster(self, client: Client) -> None:
        """Configure the tubes. Each process of a starting worker calls this, but no replacement."""

    @abstractmethod
    def enter_lifespan(self, lifespans: Lifespans) -> None:
        """Open the resources of the handlers."""
