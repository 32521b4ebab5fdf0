"""An application that uses the Twisted client. Its reactor runs in a thread."""

from collections.abc import Callable, Coroutine
from threading import Thread

from serve import list_orders
from twisted.internet import defer, reactor, threads

from raftd.client import TwistedClient

queue = TwistedClient()
reactor.callWhenRunning(queue.startService)
Thread(target=reactor.run, args=[False], daemon=True).start()


def _in_reactor(function: Callable[[int], Coroutine]) -> Callable[[int], None]:
    return lambda count: threads.blockingCallFromThread(reactor, function, count)


@_in_reactor
async def put_concurrently(count: int) -> None:
    puts = [queue.put("orders", json={"order": order}) for order in list_orders(count)]
    await defer.gatherResults(puts)


@_in_reactor
async def consume(count: int) -> None:
    jobs = queue.jobs("orders", prefetch=64)
    for _ in range(count):
        await (await jobs.get()).delete(wait=False)
    await queue.flush()
