"""A node as a Twisted service: its listeners, data directory, timers and shutdown.

The service first opens the ports, then locks and reads the data directory, then connects to the
other nodes. An accidental second instance therefore fails to bind before it touches any data. The
reactor starts after that, so clients are served only when everything is ready.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from random import SystemRandom
from typing import TYPE_CHECKING, Any, cast

import msgspec
from twisted.application import internet, service, strports
from twisted.internet import defer, error, task
from twisted.internet.endpoints import HostnameEndpoint, quoteStringArgument
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftd.addresses import format_address
from raftd.config import Config, TlsMode, is_loopback
from raftd.errors import ConfigError, StorageError, TooOld
from raftd.jobs.commands import Settings
from raftd.limits import CERTIFICATE_CHECK_S, CLOCK_CHECK_S, HANGUP_CHECK_S, LIMITS, TICK_MS, Limits
from raftd.node.config import NodeConfig
from raftd.node.environment import Environment
from raftd.node.loop import Node
from raftd.node.series import SAMPLE_INTERVAL_S, History
from raftd.node.wall_clock import NO_BOOT_CLOCK, BootClock
from raftd.raft.messages import Configuration, MemberAddress
from raftd.server.authentication import Authentication
from raftd.server.client import ClientServerFactory
from raftd.server.collector import CycleCollector
from raftd.server.disk import DiskThread
from raftd.server.fork import ForkSnapshotWriter
from raftd.server.limiter import ConnectionLimiter, max_client_connections
from raftd.server.line import LineServerFactory
from raftd.server.peer import PeerFactory, PeerService, PeerTransport, dial
from raftd.server.reactor import IterationReactor, Pauses, find_call_soon
from raftd.server.reporter import EventReporter
from raftd.server.sockets import remove_stale_socket
from raftd.server.stats import Counters, own_status
from raftd.server.waiting import wait_for
from raftd.storage.filesystem import RealFileSystem
from raftd.storage.store import Opened, Store
from raftd.storage.vote import Identity
from raftd.web.callers import Callers
from raftd.web.dashboard import DashboardFiles, others_of
from raftd.web.operations import Operations
from raftd.web.origin import host_name
from raftd.web.problems import Rejected
from raftd.web.sessions import BrowserSessions
from raftd.web.site import NO_PATH, Call, Site
from raftd.web.stream import Events
from raftd.web.summary import Summary
from raftd.web.tables import TubeTable
from raftd.web.topics import Topics
from raftd.web.v1 import v1

if TYPE_CHECKING:
    from raftd.server.certificates import Certificates

#: Seconds between log messages while no leader is known.
NO_LEADER_REMINDER_S = 10.0
#: Seconds that a removed node keeps running, so that its peers learn that the removal is committed.
REMOVAL_GRACE_S = 0.5
#: Seconds that a graceful shutdown waits for the leadership transfer before waiting for the disk.
#: The two timeouts must total less than two seconds.
TRANSFER_TIMEOUT_S = 0.5
#: Seconds that a graceful shutdown waits for the disk. A node must exit within 2 s of SIGTERM.
STOP_TIMEOUT_S = 1.0
#: The minimum number of segments between snapshots. Only whole segments can be removed, so a
#: smaller log needs smaller segments.
SEGMENTS_PER_SNAPSHOT = 4

_EXIT_FATAL = 70  # EX_SOFTWARE from sysexits.h


def build(
    config: Config,
    node: int,
    cannot_start: Callable[[str], None],
    voters: tuple[int, ...] | None = None,
    find_changes: Callable[[], list[str]] | None = None,
) -> RaftdService:
    """Return the service for the installed reactor, which must not be imported earlier."""
    from twisted.internet import reactor

    use_monotonic_time(reactor)
    return RaftdService(config, node, reactor, cannot_start, voters, find_changes=find_changes)


def use_monotonic_time(reactor: Any) -> None:
    """Make the reactor use monotonic time.

    Twisted's reactors use the wall clock: if it is set back by a minute, no timer fires for a
    minute; if it is set forward, all fire at once. Call this before anything is scheduled.
    """
    if reactor.getDelayedCalls():
        raise AssertionError("calls are already scheduled by wall-clock time")
    reactor.seconds = time.monotonic


def boot_clock() -> BootClock:
    """Return this machine's boot clock, or NO_BOOT_CLOCK if the kernel provides no boot id."""
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            return BootClock(file.read().strip(), partial(time.clock_gettime, time.CLOCK_BOOTTIME))
    except OSError:
        return NO_BOOT_CLOCK


def majority_text(voter_sets: Iterable[Collection[int]]) -> str:
    """Describe the majority required in each voter set, for log messages."""
    return " and ".join(f"{len(voters) // 2 + 1} of {sorted(voters)}" for voters in voter_sets)


class RaftdService(service.MultiService):
    """The service that runs `node` as configured in `config`.

    `cannot_start` is called with a one-line reason and does not return. `voters` lists the voters
    of an existing cluster, or is None to bootstrap from `config`. `find_changes`, if given, returns
    the keys that have changed in the configuration file.
    """

    _log = Logger("raftd")

    def __init__(
        self,
        config: Config,
        node: int,
        reactor: Any,
        cannot_start: Callable[[str], None],
        voters: tuple[int, ...] | None = None,
        limits: Limits = LIMITS,
        find_changes: Callable[[], list[str]] | None = None,
    ) -> None:
        super().__init__()
        self.setName("raftd")
        self._find_changes = find_changes
        self.config = config
        self.node_id = node
        self.node: Node | None = None
        segment_bytes = min(
            limits.segment_bytes, config.snapshot_log_bytes // SEGMENTS_PER_SNAPSHOT
        )
        self._limits = msgspec.structs.replace(limits, segment_bytes=segment_bytes)
        self._reactor = reactor
        self._cannot_start = cannot_start
        self._random = SystemRandom()
        self._voters = tuple(sorted(config.nodes)) if voters is None else voters
        owner = Identity(node, config.cluster, self._voters)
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
            self._limits,
        )
        self._peers = PeerTransport(reactor, self._random)
        counters = self._counters = Counters()
        self._reporter = EventReporter(node, counters, self._dial_members, self._was_removed)
        limiter = ConnectionLimiter(reactor, max_client_connections())
        counters.refusals = self._peers.refusals = limiter.refusals
        self._peers.refusal_log = limiter.refusal_log
        authentication = Authentication(reactor, config.cluster, config.local_user)
        self._lines = LineServerFactory(reactor, limiter, counters, authentication)
        self._clients = ClientServerFactory(reactor, limiter, counters, authentication)
        self._http = Site(
            reactor, limiter, counters, authentication, self._serve_http, self._host_names()
        )
        self._callers: Callers | None = None
        self._http_apis: tuple[Callable[[Call], Awaitable[bool]], ...] = ()
        self._http_handlers: tuple[Callable[[Call], bool], ...] = ()
        self._limiter = limiter
        self._is_sampling = False
        self._certificates = counters.certificates = self._load_certificates()
        hangups = internet.TimerService(HANGUP_CHECK_S, limiter.check_hangups)
        hangups.clock = reactor
        hangups.setServiceParent(self)
        self._diallers: dict[int, tuple[MemberAddress, PeerService]] = {}
        self._ticks: task.LoopingCall | None = None
        self._reminder = internet.TimerService(NO_LEADER_REMINDER_S, self._log_no_leader)
        self._reminder.clock = reactor
        self._reminder.setServiceParent(self)
        is_open = config.tls is None and not is_loopback(config.address(node).interface)
        counters.is_insecure = is_open or (
            config.tls is not None and config.tls.mode is TlsMode.ACCEPT
        )
        counters.find_peer_problems = self._find_peer_problems
        counters.needs_users = config.tls is not None and not config.tls.verify_clients
        self._listen()

    # -- starting -----------------------------------------------------------------------------

    def _host_names(self) -> frozenset[str]:
        """Return the names that browsers can use for the nodes."""
        for name in self.config.http_names:
            if not host_name(name):
                self._cannot_start(f"http_names: invalid host name {name!r}")
        hosts = [place.host for place in self.config.nodes.values()]
        return frozenset(filter(None, map(host_name, [*hosts, *self.config.http_names])))

    def _load_certificates(self) -> Certificates | None:
        if self.config.tls is None:
            return None
        from raftd.server.certificates import Certificates  # nodes without TLS need no OpenSSL

        try:
            certificates = Certificates(
                self.config.tls.of(self.node_id), self.config.cluster, self.node_id
            )
        except ConfigError as unusable:
            self._cannot_start(f"tls: {unusable}")
            raise
        self._peers.own_cluster = self.config.cluster
        self._peers.accepts_plain = self.config.tls.mode is TlsMode.ACCEPT
        checks = internet.TimerService(CERTIFICATE_CHECK_S, certificates.check)
        checks.clock = self._reactor
        checks.setServiceParent(self)
        return certificates

    def _secured(self, name: str, factory: Any) -> Any:
        if self._certificates is None or self.config.tls is None:
            return factory
        from raftd.server.tls import SecureListener

        context = (
            self._certificates.peer_context if name == "peer" else self._certificates.client_context
        )
        return SecureListener(
            name, factory, context, self.config.tls.mode, self._reactor, self._limiter
        )

    def _listen(self) -> None:
        address = self.config.address(self.node_id)
        factories = {
            "peer": PeerFactory(self._peers),
            "line": self._lines,
            "client": self._clients,
            "http": self._http,
        }
        for name, factory in factories.items():
            port = getattr(address, name)
            if port is not None:
                place = (
                    f"tcp:{port}:interface={quoteStringArgument(address.interface)}:backlog=1024"
                )
                strports.service(place, self._secured(name, factory)).setServiceParent(self)

        if address.line_socket is not None:
            path = quoteStringArgument(address.line_socket)
            strports.service(
                f"unix:{path}:mode=660:lockfile=0", cast(Any, self._lines)
            ).setServiceParent(self)

    def privilegedStartService(self) -> None:
        path = self.config.address(self.node_id).line_socket
        if path is not None and (reason := remove_stale_socket(path)) is not None:
            self._cannot_start(reason)
            return
        try:
            super().privilegedStartService()
        except error.CannotListenError as taken:
            where = (
                format_address(taken.interface, taken.port)
                if taken.interface is not None
                else os.fsdecode(taken.port)
            )
            self._cannot_start(f"cannot listen on {where}: {taken.socketError}")

    def startService(self) -> None:
        # By default these signals terminate the process. Reading the data directory can take
        # minutes.
        for number, call in ((signal.SIGHUP, self._reload), (signal.SIGUSR1, self._drain)):
            signal.signal(number, partial(self._signal_received, call))
        try:
            opened = self._store.open()
            node = self._make_node(opened)
        except StorageError as unusable:
            self._cannot_start(str(unusable))
            return
        except OSError as unusable:
            self._cannot_start(
                f"{unusable.filename or self._store.directory}: {unusable.strerror or unusable}"
            )
            return
        super().startService()
        self.node = self._peers.node = self._lines.node = self._clients.node = self._http.node = (
            node
        )
        self._serve_pages(node)
        self._log.info("{line}", line=self._startup_message())
        if self._counters.is_insecure:
            self._log.warn(
                "this node accepts connections without TLS: every client has full access "
                "(docs/security.md)"
            )
        for note in opened.notes:
            log = self._log.warn if note.is_warning else self._log.info
            log("recovery: {note}", note=note.text)
        if opened.identity.uncertain:
            self._log.warn(
                "this node may have lost acknowledged entries; its vote is restricted until it "
                "has caught up"
            )
        self._dial_members(node.raft.membership.latest)
        self._check_own_address(node.raft.membership.latest)
        clock_checks = internet.TimerService(CLOCK_CHECK_S, node.compare_clocks)
        clock_checks.clock = self._reactor
        clock_checks.setServiceParent(self)
        self._collector = CycleCollector(self._reactor, lambda: node.machine.items)
        self._collector.setServiceParent(self)
        if isinstance(self._reactor, IterationReactor):
            self._reactor.pauses = self._counters.pauses = Pauses(self._clocks)
        self._ticks = task.LoopingCall(self._tick, node)
        self._ticks.clock = self._reactor
        self._ticks.start(TICK_MS / 1000, now=False).addErrback(self._tick_failed)

    def _serve_pages(self, node: Node) -> None:
        """Create the HTTP handlers."""
        clock, counters, dashboard = self._reactor, self._counters, self.config.dashboard
        node.statuses.own = partial(
            own_status, node, counters, self._http_address(self.node_id) or ""
        )
        history = History(
            lambda: node.machine, node.job_events, node.gateway.commit_s, node.write_s
        )
        samples = internet.TimerService(SAMPLE_INTERVAL_S, self._sample, history)
        samples.clock = clock
        samples.setServiceParent(self)
        table, sessions = (
            TubeTable(clock, history),
            BrowserSessions(clock, self.config.cluster, self.node_id),
        )
        self._callers = Callers(node, clock, self._http.authentication, sessions)
        self._http_apis = (
            v1(node, clock, counters, table, sessions, dashboard).handles,
            Topics(
                node, clock, counters, self.config.topics_leader_only, self._http_address
            ).handles,
        )
        self._http_handlers = (
            DashboardFiles(dashboard, others_of(self.config)).handles,
            Operations(node, clock, counters).handles,
            Events(node, clock, self._reporter).handles,
            Summary(node, clock, table, self._reporter, self._http_address).handles,
        )

    def _sample(self, history: History) -> None:
        """Take a sample, one slice per reactor iteration, unless sampling is in progress."""
        if self._is_sampling:
            return
        self._is_sampling = True
        slices = history.sample()

        def run_next_slice() -> None:
            for _ in slices:
                self._reactor.callLater(0, run_next_slice)
                return
            self._is_sampling = False

        run_next_slice()

    def _dial_members(self, configuration: Configuration) -> None:
        """Connect to the members with lower ids; the others connect to this node. Addresses come
        from the log, or from the configuration file during bootstrap."""
        addresses = {**self._addresses, **configuration.addresses}
        members = {*configuration.voters, *configuration.outgoing, *configuration.learners}
        wanted = {
            peer: addresses[peer] for peer in members if peer < self.node_id and peer in addresses
        }
        for peer, (address, dialler) in list(self._diallers.items()):
            if wanted.get(peer) != address:
                del self._diallers[peer]
                # A removed node must first learn that its removal is committed.
                delay_s = 0 if peer in members else REMOVAL_GRACE_S
                self._reactor.callLater(delay_s, self._stop_dialling, dialler)
        for peer, address in wanted.items():
            if peer not in self._diallers:
                endpoint: Any = HostnameEndpoint(self._reactor, address.host, address.peer)
                if self._certificates is not None and self.config.tls is not None:
                    from raftd.server.tls import SecureEndpoint

                    opened = partial(self._peers.connection_count, peer)
                    endpoint = SecureEndpoint(
                        endpoint, self._certificates.peer_context, self.config.tls.mode, opened
                    )
                dialler = dial(self._peers, peer, endpoint, self._reactor)
                dialler.setServiceParent(self)
                self._diallers[peer] = (address, dialler)

    def _stop_dialling(self, dialler: PeerService) -> None:
        if dialler.parent is not None:  # this node may have since stopped
            defer.maybeDeferred(dialler.disownServiceParent)

    def _check_own_address(self, configuration: Configuration) -> None:
        known, own = configuration.addresses.get(self.node_id), self._addresses[self.node_id]
        if known is not None and (known.host, known.peer) != (own.host, own.peer):
            self._log.warn(
                "other nodes may not reach this node: its registered address is {known}, but it "
                "listens on {own}. Start it at the old address, or replace it "
                "(docs/operations.md: Add, replace and remove nodes)",
                known=format_address(known.host, known.peer),
                own=format_address(own.host, own.peer),
            )

    def _was_removed(self) -> None:
        self._log.critical(
            "this node was removed from the cluster and is exiting; its id cannot be reused, and "
            "its data is no longer needed"
        )
        self._reactor.callLater(REMOVAL_GRACE_S, self._reactor.stop)

    @property
    def _addresses(self) -> dict[int, MemberAddress]:
        return {
            node: MemberAddress(place.host, place.peer, place.client or 0)
            for node, place in self.config.nodes.items()
        }

    def _log_no_leader(self) -> None:
        """Log why this node cannot serve commands."""
        if self.node is None or self.node.raft.leader:
            return
        nodes = sorted(self.node.raft.voters)
        missing = [
            node for node in nodes if node != self.node_id and node not in self._peers.reachable
        ]
        self._log.warn(
            "no leader: commands wait. This node cannot reach {missing} of the nodes {nodes}; "
            "{needed} are required{reasons}",
            nodes=nodes,
            missing=missing or "none",
            needed=majority_text(self.node.raft.membership.voter_sets),
            reasons="".join(
                f". Node {node}: {problem}" for node, problem in self._find_peer_problems().items()
            ),
        )

    def _find_peer_problems(self) -> dict[int, str]:
        """Return the connection error for each unreachable voter.

        The result is empty while a leader is known.
        """
        problems: dict[int, str] = {}
        if self.node is None or self.node.raft.leader:
            return problems
        for peer in sorted(self.node.raft.voters):
            problem = self._peers.find_problem(peer)
            if not problem and peer > self.node_id and peer not in self._peers.reachable:
                problem = "it has not connected to this node; see its log"
            if problem:
                problems[peer] = problem
        return problems

    def _reschedule_tick(self, delay_s: float) -> None:
        """Schedule the next tick after this many seconds."""
        if self._ticks is not None and self._ticks.running:
            self._ticks.interval = delay_s
            self._ticks.reset()

    def _tick(self, node: Node) -> None:
        assert self._ticks is not None
        self._ticks.interval = node.tick() * TICK_MS / 1000
        self._ticks.starttime = (
            self._reactor.seconds()
        )  # from now, not at multiples of the interval since the start

    def _clocks(self) -> tuple[float, float]:
        """Return monotonic time and the CPU time of this thread, excluding forks."""
        return (
            self._reactor.seconds() - self._snapshot_writer.forked_s,
            time.thread_time() - self._snapshot_writer.forked_work_s,
        )

    def _tick_failed(self, failure: Failure) -> None:
        self._fatal(failure.value or failure)

    def _make_node(self, opened: Opened) -> Node:
        config = self.config
        return Node(
            NodeConfig(
                self.node_id,
                self._voters,
                config.cluster,
                config.election_timeout_ms,
                config.heartbeat_ms,
                Settings(config.max_job_size, config.session_timeout_ms),
                config.snapshot_log_bytes,
                self._addresses,
                config.min_free_disk_bytes,
                limits=self._limits,
            ),
            Environment(
                self._reactor,
                time.time,
                self._random,
                find_call_soon(self._reactor),
                self._reschedule_tick,
                self._fatal,
                boot_clock(),
            ),
            self._peers,
            self._reporter,
            self._store,
            opened,
        )

    def _startup_message(self) -> str:
        """Return the startup message, which lists the listeners and the data directory."""
        address = self.config.address(self.node_id)
        names = ("line", "client", "peer", "http")
        listeners = [
            f"{name} {format_address(address.interface, port)}"
            for name in names
            if (port := getattr(address, name)) is not None
        ]
        if address.line_socket is not None:
            listeners.append(f"line {address.line_socket}")
        where = ", ".join(listeners)
        return (
            f"node {self.node_id} of cluster {self.config.cluster!r} listens on {where}; its "
            f"data is in {self._store.directory}"
        )

    async def _serve_http(self, call: Call) -> None:
        if self._callers is None:
            raise Rejected("not-ready")
        if call.parts == [NO_PATH]:
            raise Rejected("bad-request", "the request has no path")
        await self._callers.authenticate(call)
        for handles in self._http_apis:
            if await handles(call):
                return
        if not any(handles(call) for handles in self._http_handlers):
            call.reply_json(404, {"success": False})

    def _http_address(self, node: int) -> str | None:
        place = self.config.nodes.get(node)
        return (
            format_address(place.host, place.http)
            if place is not None and place.http is not None
            else None
        )

    def _signal_received(self, call: Callable[[], None], number: int, frame: object) -> None:
        self._reactor.callFromThread(call)

    def _reload(self) -> None:
        """Reload the certificates, and log any configuration changes that require a restart."""
        if self._certificates is not None:
            self._certificates.reload(True)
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
            self._log.info("SIGHUP: the configuration file has no changes that need a restart")

    def _drain(self) -> None:
        """Toggle drain mode, which rejects new jobs. As in beanstalkd, SIGUSR1 triggers it."""
        self._counters.draining = not self._counters.draining
        if self._counters.draining:
            self._log.info("draining: this node rejects new jobs until it receives SIGUSR1 again")
        else:
            self._log.info("no longer draining: this node accepts new jobs")

    # -- stopping -----------------------------------------------------------------------------

    def stopService(self) -> defer.Deferred[None]:
        """Shut down. All acknowledged data is on disk, so only the lock needs a clean release."""
        return defer.Deferred.fromCoroutine(self._transfer_and_stop())

    async def _transfer_and_stop(self) -> None:
        if self.node is not None:
            with suppress(defer.TimeoutError):
                await wait_for(self.node.prepare_shutdown).addTimeout(
                    TRANSFER_TIMEOUT_S, self._reactor
                )
        await self._stop()

    def _stop(self) -> defer.Deferred[None]:
        stopped: defer.Deferred[None] = defer.Deferred()
        if self._ticks is not None and self._ticks.running:
            self._ticks.stop()
        self._http.stop()
        self._peers.abort_all()  # a graceful close would wait for peers that do not read
        services = defer.maybeDeferred(super().stopService)
        if self.node is None:
            return services
        timeout = self._reactor.callLater(STOP_TIMEOUT_S, stopped.callback, None)

        def closed() -> None:
            if timeout.active():
                timeout.cancel()
                stopped.callback(None)

        def store_closed() -> None:
            services.addBoth(lambda result: closed())

        self.node.stop(store_closed)
        return stopped

    def _fatal(self, cause: BaseException) -> None:
        """Log the cause and exit, because continuing could break a guarantee (R17, R35)."""
        if isinstance(cause, TooOld):
            self._log.critical(
                "FATAL: {error}. This node is exiting. No acknowledged data is lost", error=cause
            )
        elif isinstance(cause, OSError):
            self._log.critical(
                "FATAL: the data directory {directory} failed: {error}. This node is exiting. No "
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
