"""The calls of an `async def` function, which the blocking client of its worker sends."""

import asyncio

import pytest

from raftd.client import internal
from raftd.client.calls import jobs as job_calls
from raftd.testing.local_cluster import wait_for
from raftd.work.bridge import BridgedJob


@pytest.mark.parametrize("has_reply", [False, True])
def test_cancelled_call_leaves_no_job_reserved(queue, workers, has_reply):
    queue.put(workers.tube, b"running")
    running, other = queue.reserve(workers.tube), queue.put(workers.tube, b"other")

    async def cancel_reserve():
        reserve = job_calls.reserve([workers.tube], 1, 0)
        call = asyncio.ensure_future(internal.call_for_job(BridgedJob(running), reserve))
        await asyncio.sleep(0)
        if has_reply:
            queue.flush()
        call.cancel()
        await asyncio.wait([call])
        assert call.cancelled()

    asyncio.run(cancel_reserve())
    wait_for(lambda: (job := queue.peek(other)).reserves and job.state == "ready")
    running.delete()
