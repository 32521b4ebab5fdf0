"""A node as a Twisted service: its listeners, data directory, timers and shutdown.

The service first opens the ports, then locks and reads the data directory, then connects to the
other nodes. An accidental second instance therefore fails to bind before it touches any data. The
reactor starts after that, so clients are served only when everything is ready.
"""

import os
import sys
import time
from contextlib import suppress
from functools import partial
from random import SystemRandom

import msgspec
from twisted.application import service
from twisted.internet import defer, task
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftd.common.addresses import format_address
from raftd.common.clock import Reactor
from raftd.common.errors import Retired, TooOld
from raftd.common.limits import CLOCK_CHECK_S, DEFAULT_JOB_BYTES, LIMITS, TICK_MS, Limits
from raftd.common.system.processes import find_boot_clock
from raftd.protocol.schema.commands import Settings
from raftd.server.config import LISTENERS, Config
from raftd.server.listeners.auth.authentication import Authentication
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.event_reporter import EventReporter
from raftd.server.listeners.line import LineServerFactory
from raftd.server.listeners.membership.member_service import MemberService
from raftd.server.listeners.native.protocol import ClientServerFactory
from raftd.server.listeners.network import Network, find_address, is_authenticated_peer
from raftd.server.listeners.observation_service import ObservationService
from raftd.server.listeners.peer.dialler import REMOVAL_GRACE_S, Links
from raftd.server.listeners.peer.protocol import PeerFactory, PeerTransport
from raftd.server.listeners.runtime.available_memory import find_memory_limit, scale_buffers
from raftd.server.listeners.runtime.deferreds import wait_for
from raftd.server.listeners.runtime.disk_thread import DiskThread
from raftd.server.listeners.runtime.garbage_collector import CycleCollector
from raftd.server.listeners.runtime.periodic import repeat
from raftd.server.listeners.runtime.reactor import IterationReactor, Pauses, find_call_soon
from raftd.server.listeners.runtime.snapshot_fork import ForkSnapshotWriter
from raftd.server.node.config import NodeConfig
from raftd.server.node.environment import Environment
from raftd.server.node.monitoring.readiness import find_unready_reason
from raftd.server.node.node import Node
from raftd.server.node.wall_clock import NO_BOOT_CLOCK, BootClock
from raftd.server.storage.directory_owner import REPLACE_ADVICE
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.slot_directories import mark_removed
from raftd.server.storage.store import Opened, Store
from raftd.server.storage.vote import Identity
from raftd.server.web.application import WebApplication
from raftd.server.web.dashboard.static import find_dashboard_url

#: Seconds that a graceful shutdown waits for the leadership transfer before waiting for the disk.
#: This and `STOP_TIMEOUT_S` must total less than two seconds.
TRANSFER_TIMEOUT_S = 0.5
#: Seconds that a graceful shutdown waits for the disk. A node must exit within 2 s of SIGTERM.
STOP_TIMEOUT_S = 1.0
#: The minimum number of segments between snapshots. Only whole segments can be removed, so a
#: smaller log needs smaller segments.
SEGMENTS_PER_SNAPSHOT = 4

_EXIT_FATAL = 70  # EX_SOFTWARE from sysexits.h


def boot_clock() -> BootClock:
    """Return this machine's boot clock, or NO_BOOT_CLOCK if the kernel provides no boot id."""
    return BootClock(*found) if (found := find_boot_clock()) else NO_BOOT_CLOCK


class RaftdService(service.MultiService):
    """The service that runs `node` as configured in `config`.

    `voters` lists the voters of an existing cluster, or is None to bootstrap from `config`.
    `inherits_settings` is as in `NodeConfig`. Creating or starting the service can raise
    CannotListenError, ConfigError, StorageError or OSError.
    """

    _log = Logger("raftd")

    def __init__(
        self,
        config: Config,
        node: int,
        reactor: Reactor,
        voters: tuple[int, ...] | None = None,
        limits: Limits = LIMITS,
        inherits_settings: bool = False,
    ) -> None:
        super().__init__()
        self.setName("raftd")
        self.config = config
        self.node_id = node
        self.node: Node | None = None
        segment_bytes = min(
            limits.segment_bytes, config.snapshot_log_bytes // SEGMENTS_PER_SNAPSHOT
        )
        limits = msgspec.structs.replace(limits, segment_bytes=segment_bytes)
        self._memory_limit = find_memory_limit(config.max_memory_bytes)
        limits = scale_buffers(limits, self._memory_limit.size_bytes)
        self._reactor = reactor
        self._random = SystemRandom()
        voters = config.initial_voters if voters is None else voters
        known = [*voters, node] if config.auto_membership else config.nodes
        self._node_config = NodeConfig(
            node,
            voters,
            config.cluster,
            config.election_timeout_ms,
            config.heartbeat_ms,
            Settings(config.max_job_size or DEFAULT_JOB_BYTES, config.session_timeout_ms),
            config.snapshot_log_bytes,
            {id: find_address(config, id) for id in known if config.find_slot(id) in config.nodes},
            config.min_free_disk_bytes,
            limits=limits,
            has_slots=config.auto_membership is not None,
            has_default_job_size=config.max_job_size is None,
            max_memory_bytes=self._memory_limit.size_bytes,
            inherits_settings=inherits_settings,
        )
        owner = Identity(node, config.cluster, voters)
        directory = f"{config.data}/{node}"
        self._snapshot_writer = ForkSnapshotWriter(reactor)
        self._store = Store(
            RealFileSystem(),
            directory,
            owner,
            self._random,
            DiskThread(reactor, "raftd-disk"),
            DiskThread(reactor, "raftd-read"),
            self._snapshot_writer,
            reactor,
            self._fatal,
            limits,
            DiskThread(reactor, "raftd-bodies"),
            DiskThread(reactor, "raftd-vote"),
        )
        network = self.network = Network(config, node, reactor)
        limiter = network.limiter
        self._peers = PeerTransport(reactor, self._random, partial(is_authenticated_peer, config))
        self._peers.refusal_log = limiter.refusal_log
        self._links = Links(self._node_config, self._peers, network, reactor)
        context = self._context = ServerContext()
        self._peers.refusals = limiter.refusals
        context.limiter, context.peers = limiter, self._peers
        context.certificates = network.certificates
        context.is_insecure = network.is_insecure
        context.find_peer_problems = self._links.find_problems
        context.needs_users = config.tls is not None and not config.tls.verify_clients
        self._reporter = EventReporter(node, context, self._links.dial_members, self._was_removed)
        authentication = Authentication(reactor, config.cluster, config.local_user)
        self._lines = LineServerFactory(reactor, limiter, context, authentication)
        self._clients = ClientServerFactory(reactor, limiter, context, authentication)
        self._web = WebApplication(
            config, reactor, limiter, context, authentication, self._reporter
        )
        self._ticks: task.LoopingCall | None = None
        network.listen("peer", PeerFactory(self._peers))
        network.listen("line", self._lines)
        network.listen("client", self._clients)
        network.listen("http", self._web.site)
        for child in (network, self._links, self._web):
            child.setServiceParent(self)

    # -- starting -----------------------------------------------------------------------------

    def startService(self) -> None:
        opened = self._store.open()
        node = self._make_node(opened)
        self.node = self._peers.node = self._lines.node = self._clients.node = node
        self._web.attach(node)
        observations = ObservationService(
            node, self._reactor, DiskThread(self._reactor, "raftd-observations")
        )
        observations.setServiceParent(self)
        self._context.observations = observations
        self._log.info("{line}", line=self._startup_message())
        if url := find_dashboard_url(self.config, self.node_id):
            self._log.info("the dashboard is at {url}", url=url)
        self._log.info(
            "the memory limit of the queue is {size} MiB, {source}",
            size=self._memory_limit.size_bytes >> 20,
            source=self._memory_limit.source,
        )
        if self._context.is_insecure:
            self._log.warn(
                "this node accepts connections without TLS: every client has full access "
                "(see `raftd docs security set-up-tls`)"
            )
        for note in opened.notes:
            log = self._log.warn if note.is_warning else self._log.info
            log("recovery: {note}", note=note.text)
        if opened.identity.uncertain:
            self._log.warn(
                "this node may have lost acknowledged entries; its vote is restricted until it "
                "has caught up"
            )
        if self.config.auto_membership is not None:
            member = MemberService(self.config, self._peers, self.network, self._reactor)
            member.setServiceParent(self)
        super().startService()
        repeat(self._reactor, CLOCK_CHECK_S, node.compare_clocks).setServiceParent(self)
        collector = CycleCollector(self._reactor, lambda: node.machine)
        collector.setServiceParent(self)
        if isinstance(self._reactor, IterationReactor):
            self._reactor.pauses = self._context.pauses = Pauses(
                self._reactor.seconds,
                lambda: time.thread_time() - self._snapshot_writer.fork_cpu_s,
                lambda: self._snapshot_writer.forked_s,
            )
        self._ticks = task.LoopingCall(self._tick, node, collector)
        self._ticks.clock = self._reactor
        self._ticks.start(TICK_MS / 1000, now=False).addErrback(self._tick_failed)

    def _was_removed(self) -> None:
        self._log.critical(
            "this node was removed from the cluster and is exiting; its id cannot be reused, and "
            "its data is no longer needed"
        )
        if self.config.auto_membership is not None:
            mark_removed(RealFileSystem(), self._store.directory)
            self._log.info("if this node is restarted, it will join the cluster with a new id")
        self._reactor.callLater(REMOVAL_GRACE_S, self._reactor.stop)

    def _reschedule_tick(self, delay_s: float) -> None:
        """Schedule the next tick in `delay_s` seconds."""
        if self._ticks is not None and self._ticks.running:
            self._ticks.interval = delay_s
            self._ticks.reset()

    def _tick(self, node: Node, collector: CycleCollector) -> None:
        assert self._ticks is not None
        collector.collect_young()
        self._ticks.interval = node.tick() * TICK_MS / 1000
        # Measure the interval from now. LoopingCall would align it to the original start time.
        self._ticks.starttime = self._reactor.seconds()

    def _tick_failed(self, failure: Failure) -> None:
        self._fatal(failure.value or failure)

    def _make_node(self, opened: Opened) -> Node:
        return Node(
            self._node_config,
            Environment(
                self._reactor,
                time.time,
                self._random,
                find_call_soon(self._reactor),
                self._reschedule_tick,
                self._fatal,
                self._snapshot_writer.compute,
                boot_clock(),
            ),
            self._peers,
            self._reporter,
            self._store,
            opened,
        )

    def _startup_message(self) -> str:
        address = self.config.address(self.node_id)
        listeners = [
            f"{name} {format_address(address.interface, port)}"
            for name in LISTENERS
            if (port := getattr(address, name)) is not None
        ]
        if address.line_socket is not None:
            listeners.append(f"line {address.line_socket}")
        addresses = ", ".join(listeners)
        return (
            f"node {self.node_id} of cluster {self.config.cluster!r} is listening on {addresses}; "
            f"data directory: {self._store.directory}"
        )

    def find_unready_reason(self, needs_leader: bool) -> str:
        """Return why clients should not use this node, or "" if it is ready."""
        assert self.node is not None
        return find_unready_reason(self.node, self._context.draining, needs_leader)

    def toggle_drain(self) -> None:
        """Toggle drain mode, which rejects new jobs. As in beanstalkd, SIGUSR1 triggers it."""
        self._context.draining = not self._context.draining
        if self._context.draining:
            self._log.info("draining: this node rejects new jobs until it receives SIGUSR1 again")
        else:
            self._log.info("no longer draining: this node accepts new jobs")

    # -- stopping -----------------------------------------------------------------------------

    def stopService(self) -> defer.Deferred[None]:
        """Transfer leadership if necessary, and shut down. Acknowledged data is already on disk."""
        return defer.Deferred.fromCoroutine(self._transfer_and_stop())

    async def _transfer_and_stop(self) -> None:
        if self.node is not None:
            with suppress(defer.TimeoutError):
                await wait_for(self.node.prepare_shutdown).addTimeout(
                    TRANSFER_TIMEOUT_S, self._reactor
                )
        if self._ticks is not None and self._ticks.running:
            self._ticks.stop()
        self._web.site.stop()
        self._peers.abort_all()  # a graceful close would wait for peers that do not read
        services = defer.maybeDeferred(super().stopService)
        if self.node is None:
            await services
            return
        stopped = wait_for(self.node.stop).addCallback(lambda _: wait_for(services.addBoth))
        with suppress(defer.TimeoutError):
            await stopped.addTimeout(STOP_TIMEOUT_S, self._reactor)

    def _fatal(self, cause: BaseException) -> None:
        """Log the cause and exit, because continuing is unsafe (rules R17 and R35)."""
        if isinstance(cause, TooOld):
            self._log.critical(
                "FATAL: {error}. This node is exiting. No acknowledged data is lost", error=cause
            )
        elif isinstance(cause, Retired):
            self._log.critical(
                "FATAL: {error}. This node is exiting. {remedy}",
                error=cause,
                remedy=REPLACE_ADVICE
                if self.config.auto_membership is None
                else "When it is restarted, it joins the cluster with a new id",
            )
        elif isinstance(cause, OSError):
            self._log.critical(
                "FATAL: I/O error in data directory {directory}: {error}. This node is exiting. No "
                "acknowledged data is lost",
                directory=self._store.directory,
                error=cause,
            )
        else:
            self._log.failure(
                "FATAL: internal error. This node is exiting because it can no longer guarantee "
                "correctness",
                Failure(cause),
            )
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(_EXIT_FATAL)
