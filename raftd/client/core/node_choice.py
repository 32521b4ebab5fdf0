"""The nodes that a client knows, and the order in which it tries them, without I/O.

The client works in rounds. A round has all addresses of the URL, and then one learned address. The
URL names the nodes that are near and reachable, whereas a learned address can be in another region
or behind a firewall.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from math import inf
from random import Random
from typing import NamedTuple

from raftd.common.addresses import is_loopback, parse_ip
from raftd.protocol.connection.url import HostPort
from raftd.protocol.wire.client import Members

#: Seconds for which a connection attempt waits for a name lookup. After that, it uses the result
#: of the previous lookup.
_LOOKUP_WAIT_S = 0.1
#: Seconds for which a client waits for a lookup if it knows no other node that may accept puts.
_LAST_RESORT_WAIT_S = 2.0
#: Seconds for which an attempt waits for the first address of a name in the URL. The lookup then
#: continues, and a later attempt uses its result.
_FIRST_LOOKUP_WAIT_S = 2.0
#: Minimum time in seconds between the starts of two lookups of a name.
_LOOKUP_INTERVAL_S = 1.0


class Target(NamedTuple):
    """A client listener. `ip` is the address of a learned host, or "" for a host in the URL."""

    host: str
    port: int
    ip: str = ""


class PendingName:
    """The background lookups of a host name. The driver sets `ips`, then clears `is_running`."""

    def __init__(self, host: str) -> None:
        self.host = host
        self.ips = [host] if parse_ip(host) else []
        self.is_running = False
        self.started_s = -inf
        #: Reason why the last lookup failed.
        self.problem = ""


def find_client_addresses(members: Members, source_host: str) -> list[HostPort]:
    """Return the client listeners in a reply from `source_host`.

    Omit the addresses that would lead to the client's own machine instead of the member's.
    """

    def is_usable(host: str) -> bool:
        if (address := parse_ip(host)) and address.is_unspecified:
            return False
        return not is_loopback(host) or is_loopback(source_host)

    return [
        (member.host, member.client)
        for _, member in sorted(members.configuration.addresses.items())
        if member.client and is_usable(member.host)
    ]


class Nodes:
    """The addresses in the URL, and the addresses learned from the last node.

    A learned name may not resolve on the client's network, and a failing lookup can take many
    seconds. These names are therefore resolved in the background, and skipped until they resolve.
    A name in the URL is resolved for each attempt, and successive attempts use its addresses in
    turn, because they can belong to different nodes.
    """

    def __init__(self, addresses: list[HostPort], random: Random) -> None:
        self._given = [Target(*address) for address in addresses]
        random.shuffle(self._given)
        self._given_names = {target.host: PendingName(target.host) for target in self._given}
        self._tried_ips: dict[Target, set[str]] = {target: set() for target in self._given}
        self._round = self._given[1:]  # the remaining attempts at addresses of the URL
        self._announced: list[HostPort] = []
        self._learned: list[HostPort] = []
        self._learned_turn = 0  # index of the next learned target
        self._lookups: dict[str, PendingName] = {}  # by learned host
        self._member_count = 0
        self._needs_target = False
        self._planned: list[Target] = []  # targets to try before the others
        #: Whether the client may connect to addresses that its URL omits.
        self.discovers = True
        #: Whether `current` was planned, instead of having its turn in a round.
        self.is_planned = False
        #: The id of the cluster that announced the learned addresses.
        self.cluster_id = b""
        #: The leader, if its address is in the URL. Another address may be unreachable.
        self.leader: Target | None = None
        #: The target of the current connection or of the last attempt.
        self.current = self._given[0]
        #: Starts a lookup without blocking. The driver sets this.
        self.start_lookup: Callable[[PendingName], object] = lambda lookup: None

    @property
    def targets(self) -> list[Target]:
        """All targets. Those in the URL come first, starting after the current target."""
        start = self._given.index(self.current) + 1 if self.current in self._given else 0
        return self._given[start:] + self._given[:start] + self._learned_targets

    @property
    def _learned_targets(self) -> list[Target]:
        return [
            Target(host, port, ip) for host, port in self._learned for ip in self._lookups[host].ips
        ]

    @property
    def addresses(self) -> set[HostPort]:
        """The known hosts and ports. Any thread can read them without the driver's lock."""
        return {(target.host, target.port) for target in self._given}.union(self._announced)

    @property
    def address_count(self) -> int:
        """The number of attempts in which the client can try every known address."""
        return sum(map(self._count_ips, self._given)) + len(self._learned_targets)

    def _count_ips(self, target: Target) -> int:
        return 1 if target.ip else len(self._given_names[target.host].ips) or 1

    @property
    def has_others(self) -> bool:
        """Whether another connection attempt can lead to another node."""
        return self.address_count > 1 or self._member_count > 1

    def learn(self, members: Members, node: int, now_s: float) -> None:
        """Replace the learned addresses with those that the current node, `node`, has announced."""
        self._announced = find_client_addresses(members, self.current.host)
        learned = [address for address in self._announced if Target(*address) not in self._given]
        # The URL can have another name for this node. When the client leaves it, it comes last.
        own = members.configuration.addresses.get(node)
        learned.sort(key=lambda address: own is not None and address == (own.host, own.client))
        self._learned, self._learned_turn = learned if self.discovers else [], 0
        self._lookups = {
            host: self._lookups.get(host) or PendingName(host) for host, _ in self._learned
        }
        self._member_count = len(members.configuration.addresses)
        self.cluster_id = members.configuration.cluster_id
        leader = members.configuration.addresses.get(members.leader)
        target = Target(leader.host, leader.client) if leader else None
        self.leader = target if target in self._given else None
        self._refresh(now_s)

    def plan_move_to(self, target: Target) -> None:
        """Plan an attempt at `target`.

        If the attempt fails, the client returns to the current node before its session expires.
        """
        self._planned = [target, self.current]

    def plan_attempt(self, target: Target) -> None:
        """Let `target` have the next attempt, unless the client attaches to another node first."""
        self._planned.insert(0, target)

    def plan_move(self, tried: set[Target]) -> bool:
        """Plan an attempt at a target that is not in `tried`, and add it. Return False if there is
        no such target."""
        # The address in the URL may be a load balancer that leads to another node the next time.
        last_resort = self.current if not tried and self._member_count > 1 else None
        untried = (target for target in self.targets if target not in {*tried, self.current})
        if (target := next(untried, last_resort)) is None:
            return False
        tried |= {target, self.current}
        self.plan_move_to(target)
        return True

    def expects_targets(self, now_s: float) -> bool:
        """Return whether a running lookup may soon add a target."""
        return self._is_resolving(now_s - _LAST_RESORT_WAIT_S)

    def attached(self) -> None:
        self._planned.clear()

    def start_round(self, skips_current: bool = False) -> None:
        """Continue with the addresses of the URL."""
        given = [target for target in self.targets if not target.ip]
        turns = [(turn, target) for target in given for turn in range(self._count_ips(target))]
        self._round = [target for _, target in sorted(turns, key=lambda pair: pair[0])]
        if skips_current and self.current in self._round:
            self._round.remove(self.current)

    def connection_ended(self, now_s: float) -> None:
        self._needs_target = True
        self._refresh(now_s)

    def choose(self, now_s: float, busy: Sequence[Target] = ()) -> bool:
        """Set `current` for the next attempt. `busy` has the target of each pending attempt.

        Return False if all targets are busy, or if the attempt has to wait for a lookup.
        """
        if self._needs_target:
            self.is_planned = bool(self._planned)
            target = self._planned.pop(0) if self._planned else self._take_turn(now_s, busy)
            if target is None:
                return False
            if target in self._round:
                self._round.remove(target)
            self.current, self._needs_target = target, False
        return True

    def _take_turn(self, now_s: float, busy: Sequence[Target]) -> Target | None:
        counts = Counter(busy)

        def find_free(targets: list[Target]) -> Target | None:
            return next((each for each in targets if counts[each] < self._count_ips(each)), None)

        if (given := find_free(self._round)) or self._is_resolving(now_s - _LOOKUP_WAIT_S):
            return given
        self.start_round()
        learned, turn = self._learned_targets, self._learned_turn
        if target := find_free(learned[turn:] + learned[:turn]):
            self._learned_turn = learned.index(target) + 1
        return target or find_free(self._round)

    def dial_started(self, now_s: float) -> None:
        """Look up the name of `current`, and let the next attempt have another target."""
        if not self.current.ip:
            self._look_up(self._given_names[self.current.host], now_s)
        self._needs_target = True

    def choose_ip(self, target: Target, waited_s: float, busy_ips: set[str]) -> str:
        """Return the address for an attempt, or "" if it has to wait longer for a lookup.

        Raises OSError if the name has no address.
        """
        if target.ip:
            return target.ip
        name, tried = self._given_names[target.host], self._tried_ips[target]
        is_running = name.is_running
        if is_running and waited_s < (_LOOKUP_WAIT_S if name.ips else _FIRST_LOOKUP_WAIT_S):
            return ""
        if not (ips := name.ips):
            problem = "the lookup is still running" if is_running else name.problem
            raise OSError(f"cannot resolve the host name {name.host}: {problem}")
        ips = [ip for ip in ips if ip not in busy_ips] or ips
        if tried.issuperset(ips):
            tried.clear()
        ip = next(ip for ip in ips if ip not in tried)
        tried.add(ip)
        return ip

    def _is_resolving(self, since_s: float) -> bool:
        return any(
            lookup.is_running and lookup.started_s > since_s for lookup in self._lookups.values()
        )

    def _refresh(self, now_s: float) -> None:
        for lookup in self._lookups.values():
            if now_s >= lookup.started_s + _LOOKUP_INTERVAL_S:
                self._look_up(lookup, now_s)

    def _look_up(self, lookup: PendingName, now_s: float) -> None:
        if not lookup.is_running and not parse_ip(lookup.host):
            lookup.is_running, lookup.started_s = True, now_s
            self.start_lookup(lookup)
