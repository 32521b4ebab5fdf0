"""The entries, round trips and fsyncs of basic operations, as in `docs/start/performance.md`."""

import json
from functools import partial

from raftd.client.brokers.batches import BATCH_SIZE, call_all
from raftd.client.calls import jobs as job_calls
from tests.lab.round_trips.harness import SimClient


def test_put_and_cycle(world):
    client = SimClient(world)
    with world.expect("put, or any other change"):
        client.put("other", "x")
    with world.expect("cycle: put, reserve and delete"):
        client.put("mail", "x")
        client.reserve("mail").delete()


def test_reads(world):
    client = SimClient(world)
    id = client.put("mail", "x")
    with world.expect("read"):
        assert client.peek(id).body == b"x"
    with world.expect(f"{BATCH_SIZE} reads that are sent together"):
        jobs = call_all(client, [job_calls.peek(id)] * BATCH_SIZE)
    assert {job.body for job in jobs} == {b"x"}


def test_wait_at_another_node_than_the_worker(world):
    waiter, worker = SimClient(world), SimClient(world, world.cluster.leader)
    for pause_ms in (0, 2_000):  # longer than the leader honors one request for commits
        id, outcomes = worker.put("mail", "x"), []
        job = worker.reserve("mail")
        waiter._submit(job_calls.wait(id, None), outcomes.append)
        world.cluster.run(pause_ms)
        with world.expect("from a delete at the leader to the end of a wait"):
            job.delete(wait=False)
            world.run_until(partial(len, outcomes))
        assert outcomes[0].outcome == "done"


def test_worker_without_spare_jobs_receives_the_next_with_its_delete(world):
    client = SimClient(world)
    client.put_many("mail", ["x"] * 9)
    jobs = client.jobs("mail", prefetch=8)
    first, *_ = [jobs.get() for _ in range(8)]
    with world.expect("from a worker's delete to its next job, if none is prefetched"):
        first.delete(wait=False)
        jobs.get()


def test_job_over_http(world):
    SimClient(world).put("mail", "x")
    responses, http = [], world.listeners.http(world.node)
    send = world.connect(http.connect(), responses.append)

    def has_response():
        http._clock.advance(0)  # the listener checks that a reply has been sent
        return bool(responses)

    def request(method, path, **fields):
        body = json.dumps(fields)
        head = f"Host: a\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        responses.clear()
        send(f"{method} {path} HTTP/1.1\r\n{head}\r\n\r\n{body}".encode())
        world.run_until(has_response)
        head, _, body = b"".join(responses).partition(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 20"), body
        return body

    with world.expect("reserve and delete over HTTP"):
        (job,) = json.loads(request("POST", "/v1/reserve", tubes=["mail"]))["jobs"]
        request("DELETE", f"/v1/jobs/{job['id']}?token={job['token']}")


def test_read_shares_no_round_that_began_before_it_arrived(world):
    reader = SimClient(world)
    id, replies = reader.put("mail", "x"), []
    others = set(world.cluster.config.voters) - {world.node}
    for other in others:  # the first round is confirmed only after the second read has arrived
        world.cluster.network.extra_delay_us[other, world.node] = 30_000
    rounds = world.cluster[world.node].gateway.read_rounds
    for _ in range(2):
        reader._submit(job_calls.peek(id), replies.append)
        world.cluster.run(10)
    world.run_until(lambda: len(replies) == 2)
    assert world.cluster[world.node].gateway.read_rounds == rounds + 2
