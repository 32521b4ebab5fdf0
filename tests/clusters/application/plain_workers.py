"""Workers without raftd's client.

    python -m tests.clusters.application.plain_workers http|beanstalkd

`$SHOP_PORTS` has the ports of the listeners. A worker finishes its job before it exits on SIGTERM.
"""

import json
import os
import signal
import socket
import ssl
import sys
import threading
import time
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPException, HTTPSConnection
from itertools import cycle

from tests.clusters.application.records import record, running

HOST = "127.0.0.1"
TIMEOUT_S = 10
RECONNECT_S = 0.3

stopping = threading.Event()


def run_job(step, reserving_s, delete):
    """Run a step whose job was requested at `reserving_s`. `delete` returns the event to record."""
    with running(step):
        event = "unanswered"
    try:
        event = delete()
    finally:
        record(event, step, reserving_s=reserving_s)


def work_over_http(port, context):
    def request(method, path, fields=None):
        body = None if fields is None else json.dumps(fields)
        connection.request(method, path, body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read()

    def delete(job):
        status, _ = request("DELETE", f"/v1/jobs/{job['id']}?token={job['token']}")
        return "deleted" if status == 204 else "unanswered" if status > 500 else "lost"

    with closing(HTTPSConnection(HOST, port, timeout=TIMEOUT_S, context=context)) as connection:
        while not stopping.is_set():
            reserving_s = time.time()
            status, body = request("POST", "/v1/reserve", {"tubes": ["webhooks"], "timeout_s": 1})
            if status != 200:
                return
            for job in json.loads(body)["jobs"]:
                run_job(job["body"], reserving_s, partial(delete, job))


def work_over_beanstalkd(port, context):
    def ask(line):
        connection.sendall(line + b"\r\n")
        return replies.readline().split() or [b""]

    def delete(id):
        return {b"DELETED": "deleted", b"": "unanswered"}.get(ask(b"delete " + id)[0], "lost")

    with (
        socket.create_connection((HOST, port), TIMEOUT_S) as plain,
        context.wrap_socket(plain, server_hostname=HOST) as connection,
        connection.makefile("rb") as replies,
    ):
        if ask(b"watch mail")[0] != b"WATCHING" or ask(b"ignore default")[0] != b"WATCHING":
            return
        while not stopping.is_set():
            reserving_s = time.time()
            word, *numbers = ask(b"reserve-with-timeout 1")
            if word == b"RESERVED":
                step = replies.readline().strip().decode()
                run_job(step, reserving_s, partial(delete, numbers[0]))
            elif word != b"TIMED_OUT":
                return


def main(protocol):
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    context = ssl.create_default_context(cafile="tls/ca.pem")
    context.load_cert_chain("tls/worker.pem", "tls/worker.key")
    work = {"http": work_over_http, "beanstalkd": work_over_beanstalkd}[protocol]
    for port in cycle(json.loads(os.environ["SHOP_PORTS"])[protocol]):
        with suppress(OSError, HTTPException):
            work(port, context)
        if stopping.wait(RECONNECT_S):
            return


if __name__ == "__main__":
    main(sys.argv[1])
