"""The interface through which `raftd work MODULE:APP` runs an application of `raftd.tasks`."""

from abc import ABC, abstractmethod

from raftd.client import Client
from raftd.work.options import JobFunction
from raftd.work.startup.lifespans import Lifespans


class WorkerApplication(ABC):
    """A set of tubes with their handlers, and the steps that precede the first job."""

    #: Replaces `url` in a test. `raftd.testing.empty_node` sets it for all applications.
    test_url: str | None = None
    _url: str | None

    @property
    def url(self) -> str | None:
        """The URL of the cluster, or None for $RAFTD_URL. The worker's --url replaces it."""
        return self.test_url or self._url

    @url.setter
    def url(self, url: str | None) -> None:
        self._url = url

    @abstractmethod
    def list_handlers(self) -> dict[str, JobFunction]:
        """Return the handler of each tube."""

    @abstractmethod
    def prepare_cluster(self, client: Client) -> None:
        """Configure the tubes. Each process of a starting worker calls this, but no replacement."""

    @abstractmethod
    def check_cluster(self, worker: Client) -> None:
        """Restore the configuration if an ended worker has changed it. Raises RaftdError."""

    @abstractmethod
    def enter_lifespan(self, lifespans: Lifespans) -> None:
        """Open the resources of the handlers."""
