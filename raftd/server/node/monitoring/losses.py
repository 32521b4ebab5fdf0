"""The jobs that were lost recently, because they expired, were evicted or were refused."""

from msgspec import Struct

#: The maximum number of tubes (under 1 MB). The tube whose last loss is the oldest is removed.
MAX_LOSING_TUBES = 2_000
#: Milliseconds without a loss after which the earlier losses are forgotten.
_MAX_GAP_MS = 3_600_000
#: The maximum number of users with refused puts, and of the tubes that are remembered for each.
MAX_REFUSED_USERS = 100
MAX_REFUSED_TUBES = 5


class Losses(Struct, array_like=True, gc=False):
    """The losses of a tube from log time `first_ms` to `last_ms`."""

    first_ms: int
    last_ms: int = 0
    expired: int = 0
    evicted: int = 0


class RecentLosses:
    """The losses of all tubes."""

    def __init__(self) -> None:
        #: By tube, in the order of their last losses.
        self.tubes: dict[str, Losses] = {}
        #: Losses up to this log time are already counted. A node applies them again at startup.
        self._loaded_ms = -1

    def load(self, tubes: dict[str, Losses]) -> None:
        self.tubes = tubes
        self._loaded_ms = max((losses.last_ms for losses in tubes.values()), default=-1)

    def add(self, tube: str, has_expired: bool, now_ms: int) -> None:
        """Count a job that has expired, or else was evicted."""
        if now_ms <= self._loaded_ms:
            return
        losses = self.find(tube, now_ms) or Losses(now_ms)
        losses.last_ms = now_ms
        losses.expired += has_expired
        losses.evicted += not has_expired
        self.tubes.pop(tube, None)
        self.tubes[tube] = losses
        if len(self.tubes) > MAX_LOSING_TUBES:
            del self.tubes[next(iter(self.tubes))]

    def find(self, tube: str, now_ms: int) -> Losses | None:
        losses = self.tubes.get(tube)
        return losses if losses is not None and now_ms - losses.last_ms < _MAX_GAP_MS else None


class Refusals(Struct, gc=False):
    """The refused jobs of a user from log time `first_ms` to `last_ms`, and their latest tubes."""

    first_ms: int
    last_ms: int = 0
    jobs: int = 0
    tubes: tuple[str, ...] = ()


class RecentRefusals:
    """The puts that this node has refused for a missing right. They are not saved."""

    def __init__(self) -> None:
        self._users: dict[str, Refusals] = {}  # in the order of their last refusals

    def add(self, user: str, tubes: list[str], jobs: int, now_ms: int) -> None:
        found = self._users.pop(user, None)
        if found is None or now_ms - found.last_ms >= _MAX_GAP_MS:
            found = Refusals(now_ms)
        found.last_ms, found.jobs = now_ms, found.jobs + jobs
        found.tubes = tuple(dict.fromkeys([*tubes, *found.tubes]))[:MAX_REFUSED_TUBES]
        self._users[user] = found
        if len(self._users) > MAX_REFUSED_USERS:
            del self._users[next(iter(self._users))]

    def find(self, now_ms: int) -> list[tuple[str, Refusals]]:
        """Return the users with recent refusals, starting with the most jobs."""
        recent = (item for item in self._users.items() if now_ms - item[1].last_ms < _MAX_GAP_MS)
        return sorted(recent, key=lambda item: -item[1].jobs)
