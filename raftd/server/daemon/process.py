"""Process management: startup errors, signals, health checks and systemd notifications."""

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

from twisted.application import service
from twisted.internet.error import CannotListenError
from twisted.logger import Logger

from raftd.common.errors import ConfigError, StorageError
from raftd.common.system import systemd
from raftd.server.config import Config
from raftd.server.daemon.service import RaftdService
from raftd.server.listeners.health import HealthFactory
from raftd.server.listeners.membership.newcomer_service import JoiningNode
from raftd.server.listeners.runtime.available_memory import limit_thread_memory
from raftd.server.listeners.runtime.periodic import repeat
from raftd.server.listeners.runtime.ports import listen_tcp
from raftd.server.storage.slot_directories import SlotDirectories
from raftd.server.storage.vote import Identity


def use_monotonic_time(reactor: Any) -> None:
    """Make the reactor use monotonic time.

    Twisted's reactors use the wall clock: if it is set back by a minute, no timer fires for a
    minute; if it is set forward, all fire at once. Call this before anything is scheduled.
    """
    if reactor.getDelayedCalls():
        raise AssertionError("cannot change the reactor's clock after timers have been scheduled")
    reactor.seconds = time.monotonic


class ProcessService(service.MultiService):
    """The top-level service of `raftd serve` and `twistd raftd`.

    `node` and `voters` are as in `RaftdService`. `find_changes` returns the keys that have changed
    in the configuration file; it is None if there is no file. `notes` are logged after startup.
    With `auto_membership`, `node` is a slot, and a `JoiningNode` runs until the slot has an id.
    """

    _log = Logger("raftd")

    def __init__(
        self,
        config: Config,
        node: int,
        voters: tuple[int, ...] | None,
        cannot_start: Callable[[Exception], NoReturn],
        find_changes: Callable[[], list[str]] | None,
        notes: list[str],
    ) -> None:
        from twisted.internet import reactor  # the caller installs it first

        super().__init__()
        use_monotonic_time(reactor)
        limit_thread_memory()
        self.config = config
        self._reactor: Any = reactor
        self._cannot_start = cannot_start
        self._find_changes = find_changes
        self._notes = notes
        self._directories = SlotDirectories(config.data, node)
        with self._exit_on_error():
            self._current = self._create_service(node, voters)
        self._current.setServiceParent(self)
        address = config.address(node)
        if address.health is not None:
            health = HealthFactory(reactor, self._find_unready_reason)
            listen_tcp(reactor, address.interface, address.health, health).setServiceParent(self)
        if interval_s := systemd.find_watchdog_interval_s():
            repeat(reactor, interval_s, systemd.notify, "WATCHDOG=1").setServiceParent(self)

    def _create_service(
        self, node: int, voters: tuple[int, ...] | None
    ) -> RaftdService | JoiningNode:
        if self.config.auto_membership is not None:
            identity = self._directories.read_identity()
            if identity is None:
                return JoiningNode(
                    self.config, node, self._directories, self._reactor, self._replace_newcomer
                )
            node, voters = identity.node, identity.voters
        inherits = voters is not None and self._find_changes is None  # --join without a file
        return RaftdService(self.config, node, self._reactor, voters, inherits_settings=inherits)

    async def _replace_newcomer(self, identity: Identity) -> None:
        try:
            await self._current.disownServiceParent()
            with self._exit_on_error():
                self._directories.assign(identity)
                if self.running:
                    self._current = self._create_service(identity.node, identity.voters)
                    self._current.setServiceParent(self)
        except SystemExit:
            os._exit(1)  # the reactor would catch the exception and continue without a node
        except Exception:  # the process must not continue without a node
            self._log.failure("this node cannot start")
            os._exit(1)

    @contextmanager
    def _exit_on_error(self) -> Iterator[None]:
        try:
            yield
        except (CannotListenError, ConfigError, StorageError) as error:
            self._cannot_start(error)
        except OSError as error:
            path = error.filename or self.config.data
            self._cannot_start(StorageError(f"{path}: {error.strerror or error}"))

    def privilegedStartService(self) -> None:
        with self._exit_on_error():
            super().privilegedStartService()

    def startService(self) -> None:
        # Install the handlers first: reading the data directory can take minutes, and these signals
        # would otherwise terminate the process.
        signal.signal(signal.SIGHUP, lambda *_: self._reactor.callFromThread(self._reload))
        signal.signal(signal.SIGUSR1, lambda *_: self._reactor.callFromThread(self._drain))
        with self._exit_on_error():
            super().startService()
        for note in self._notes:
            self._log.info("{note}", note=note)
        # Do not wait for a leader, or starting the first node would block until a quorum is up.
        self._reactor.callWhenRunning(systemd.notify, "READY=1")

    def run(self) -> None:
        """Start the service and run the reactor, as twistd does after opening the ports."""
        self.startService()
        self._reactor.addSystemEventTrigger("before", "shutdown", self.stopService)
        self._reactor.run()

    def stopService(self) -> Any:
        systemd.notify("STOPPING=1")
        return super().stopService()

    def _find_unready_reason(self, needs_leader: bool) -> str:
        if isinstance(self._current, JoiningNode):
            return "the node is waiting for an id"
        return self._current.find_unready_reason(needs_leader)

    def _drain(self) -> None:
        if isinstance(self._current, RaftdService):
            self._current.toggle_drain()

    def _reload(self) -> None:
        """Reload the certificates, and log any configuration changes that require a restart."""
        with systemd.reloading():
            if (certificates := self._current.network.certificates) is not None:
                certificates.reload(is_forced=True)
            self._log_changes()

    def _log_changes(self) -> None:
        if self._find_changes is None:
            self._log.info("SIGHUP: this node has no configuration file to reload")
            return
        try:
            keys = self._find_changes()
        except ConfigError as error:
            self._log.error(
                "SIGHUP: invalid configuration file; keeping the current settings: {error}",
                error=str(error),
            )
            return
        if keys:
            self._log.warn(
                "SIGHUP: the configuration file has changed; restart this node to apply {keys}",
                keys=", ".join(keys),
            )
        else:
            self._log.info("SIGHUP: no configuration changes require a restart")
