"""Store the policy of a task with its first put, which can precede the first worker."""

from functools import partial
from weakref import WeakSet

from raftd.client import DeclaredPolicy, RaftdError, internal
from raftd.client.calls import tubes as tube_calls
from raftd.client.calls.base import Call
from raftd.client.drivers.base import Driver


class InitialPolicy:
    """The request that stores a declaration unless the tube has a policy, once for each client."""

    def __init__(self, tube: str, declared: DeclaredPolicy) -> None:
        self._tube = tube
        self._declared = declared
        self._clients: WeakSet[Driver] = WeakSet()

    def declares(self, field: str) -> bool:
        """Return whether the task has set a field of the policy itself."""
        return field in self._declared.options

    def send(self, client: Driver) -> None:
        """Send the request without waiting. It takes effect before the client's next put."""

        def replied(reply: object) -> None:
            if isinstance(call.to_outcome(reply), RaftdError):
                self._clients.discard(client)

        if client not in self._clients:
            self._clients.add(client)
            call = self._create_call(client)
            internal.submit(client, call, replied)

    def prepare_put(self, client: Driver) -> Call[None] | None:
        """Send the request, or return it if the put must wait for its reply.

        A node gives a put the tube's default priority and time to run as soon as it arrives.
        """
        if client in self._clients:
            return None
        policy = self._declared.policy
        if policy.default_priority is not None or policy.default_ttr_s:
            return self._create_call(client)
        self.send(client)
        return None

    def _create_call(self, client: Driver) -> Call[None]:
        done = partial(self._clients.add, client)
        return tube_calls.declare_first_policy(self._tube, self._declared, done)
