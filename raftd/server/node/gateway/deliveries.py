"""The jobs that a connection has delivered, for `commands.CloseSession.delivered_token`."""

from collections.abc import Callable
from itertools import accumulate

#: The number of further jobs after which the jobs that have left this host are forgotten.
_PRUNE_INTERVAL = 64


class Deliveries:
    """The positions of a connection's jobs in its output.

    The channel adds each job before it passes the reply to the listener. The listener reports what
    it writes and discards. Its `count_sent_bytes` returns the size of the output that has left this
    host.
    """

    __slots__ = ("_prune_at", "_written", "is_open", "output", "token", "unwritten")

    def __init__(self) -> None:
        #: The highest token that the client can have received, or can still receive.
        self.token = 0
        #: Whether further jobs can reach a client that is able to start them.
        self.is_open = True
        #: The replies that the listener has not written yet.
        self.output: list[bytes] = []
        #: For each reply that has raised `token`: its index in `output`, and the previous token.
        self.unwritten: list[tuple[int, int]] = []
        #: Likewise, with the positions of the reply's start and end among all written bytes.
        self._written: list[tuple[int, int, int]] = []
        self._prune_at = _PRUNE_INTERVAL

    def add(self, token: int) -> None:
        """Record the highest token in the next reply."""
        if token > self.token and self.is_open:
            self.unwritten.append((len(self.output), self.token))
            self.token = token

    def write_started(self, position: int, count_sent_bytes: Callable[[], int]) -> None:
        """Record that `output` is about to be written after `position` earlier bytes."""
        if len(self._written) >= self._prune_at:
            self._forget_sent(count_sent_bytes())
        ends = list(accumulate(map(len, self.output), initial=position))
        self._written += [(ends[index], ends[index + 1], token) for index, token in self.unwritten]
        self.unwritten.clear()

    def cut_off(self, count_sent_bytes: Callable[[], int], is_client_gone: bool) -> None:
        """Record that all unsent output is discarded.

        If the client has left in the middle of a reply, that reply counts as delivered. A job that
        kills each worker while it is being read would otherwise block its tube.
        """
        if self._written:
            self._forget_sent(sent_bytes := count_sent_bytes())
            if is_client_gone:
                self._written = [reply for reply in self._written if reply[0] >= sent_bytes]
        if unsent := self._written or self.unwritten:
            self.token = unsent[0][-1]
        self._written, self.unwritten, self.is_open = [], [], False

    def _forget_sent(self, sent_bytes: int) -> None:
        self._written = [reply for reply in self._written if reply[1] > sent_bytes]
        self._prune_at = 2 * len(self._written) + _PRUNE_INTERVAL
