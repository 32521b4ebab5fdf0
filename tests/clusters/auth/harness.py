"""A program that uses the Twisted client in a separate process."""

#: A program that uses the client for Twisted.
TWISTED = """
import sys
from twisted.internet import defer, task
from raftd.client.deferred import TwistedClient

async def main(reactor, url):
    client = TwistedClient(url, timeout=5)
    client.startService()
    id = await client.put("twisted", "x" * 60_000)
    job = await client.reserve("twisted", timeout=5)
    assert (job.id, len(job.body)) == (id, 60_000)
    await job.delete()
    await client.stopService()
    print("done")

task.react(lambda reactor, url: defer.ensureDeferred(main(reactor, url)), sys.argv[1:])
"""
