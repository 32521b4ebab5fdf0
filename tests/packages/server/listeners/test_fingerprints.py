"""Idempotency keys across protocols and versions."""

from datetime import UTC, datetime
from hashlib import blake2b, sha256

import msgspec
import pytest
from msgspec.structs import replace

from raftd.client.calls import puts
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.replies import InsertedMany, KeyReused
from raftd.protocol.wire import client as w
from tests.packages.server.listeners.harness import Client, Listeners
from tests.packages.server.web.calls import JSON
from tests.packages.server.web.harness import Listener

RUN_AT = datetime(2090, 1, 1, 0, 0, 0, 123_000, UTC)
#: The same options for the Python client and for HTTP.
OPTIONS = [
    ({}, {}),
    ({"priority": 3, "ttr": 9, "delay": 2}, {"priority": 3, "ttr_s": 9, "delay_s": 2}),
    ({"ttl": 5, "time_limit": 4, "group": "g"}, {"ttl_s": 5, "time_limit_s": 4, "group": "g"}),
    ({"headers": {"a": "1", "traceparent": "x"}}, {"headers": {"traceparent": "y", "a": "1"}}),
    ({"run_at": RUN_AT}, {"run_at": RUN_AT.isoformat()}),
]
FIRST, REPEATED = InsertedMany(1, 1, False), InsertedMany(1, 1, True)


class Producers:
    """Three ways to put with the same key. A third-party client sends no fingerprint."""

    def __init__(self):
        listeners = Listeners()
        self.machine = listeners.cluster[1].machine
        self.client = Client(listeners.client())
        self._http = Listener(listeners.cluster, 1)

    def python(self, body=b"x", **options):
        return self.client.submit(create_put(body, **options))[0][1]

    def third_party(self, body=b"x", **options):
        put = replace(create_put(body, **options), fingerprint=b"")
        run_at_ms = round(RUN_AT.timestamp() * 1000) if "run_at" in options else None
        self.client.next += 1
        return self.client.send(w.OperationRequest(self.client.next - 1, 0, [], put, run_at_ms))[0][
            1
        ]

    def http(self, body="x", **fields):
        headers = {**JSON, "Idempotency-Key": "k"}
        status, reply = self._http.request(
            "POST", "/v1/tubes/t/jobs", {"body": body, **fields}, headers
        )
        return reply["ids"] if status == 201 else status


def create_put(body, **options):
    return puts.put("t", [body], {"key": "k", **options}).operation


@pytest.mark.parametrize(("options", "fields"), OPTIONS)
def test_same_put_is_recognized_in_every_protocol(options, fields):
    producers = Producers()
    producers.client.submit(o.SetPolicies([PolicyChange("t", Policy(default_pri=7))]))
    assert producers.http(**fields) == [1]
    assert producers.python(**options) == producers.third_party(**options) == REPEATED
    assert (
        producers.python(b"y", **options) == producers.third_party(b"y", **options) == KeyReused()
    )
    assert producers.http("y", **fields) == 422


def test_fingerprint_is_that_of_the_released_python_clients():
    released = msgspec.msgpack.encode(["t", [[65_536, 0, 60_000, b"x"]]])
    assert create_put(b"x").fingerprint == blake2b(released, digest_size=16).digest()


def test_own_fingerprint_of_a_client_is_kept():
    producers = Producers()
    producers.client.submit(replace(create_put(b"x"), fingerprint=b"own"))
    assert producers.machine.keys.used["k"].fingerprint == b"own"


def test_http_key_that_was_stored_below_level_11_stays_valid():
    producers = Producers()
    released = sha256(msgspec.msgpack.encode(("t", [o.NewJob(65_536, 0, 60_000, b"x")]))).digest()
    producers.client.submit(replace(create_put(b"x"), fingerprint=released[:16]))
    assert (producers.http(), producers.http("y")) == ([1], 422)


def test_key_without_a_fingerprint_stays_valid():
    producers = Producers()
    assert producers.third_party() == FIRST
    keys = producers.machine.keys.used
    keys["k"] = keys["k"]._replace(fingerprint=b"")
    assert producers.third_party() == REPEATED


@pytest.mark.parametrize("protocol", ["python", "third_party"])
def test_replayed_child_can_repeat_the_put_of_its_sibling(protocol):
    producers = Producers()
    put, submit = getattr(producers, protocol), producers.client.submit
    job = o.NewJob(1, 0, 60_000, b"")
    submit(o.Put("parents", [job], open_ms=60_000))
    submit(o.Put("children", [job], parent=1))
    submit(o.Reserve(["children"]))
    assert put(parent=1) == InsertedMany(3, 1, False)
    assert put() == KeyReused()
    submit(o.DeadLetter([(2, 0)]))
    submit(o.KickJobs([2]))
    assert submit(o.Reserve(["children"]))[0][1].jobs[0].parent == 0
    assert (put(), put(b"other")) == (InsertedMany(3, 1, True), KeyReused())
