"""Workers without raftd's client: `python -m tests.shop.plain_workers http|beanstalkd`.

`$SHOP_PORTS` has the ports of the listeners. A worker finishes its job before it exits on SIGTERM.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import ssl
import sys
import threading
from contextlib import closing, suppress
from http.client import HTTPException, HTTPSConnection
from itertools import cycle

from tests.shop.records import record, running

HOST = "127.0.0.1"
TIMEOUT_S = 10
RECONNECT_S = 0.3

stopping = threading.Event()


def run_job(step, delete):
    """Run a step. `delete` returns whether the job was deleted."""
    with running(step):
        is_deleted = False
    try:
        is_deleted = delete()
    finally:
        if not is_deleted:
            record("lost", step)


def work_over_http(port, context):
    def request(method, path, fields=None):
        body = None if fields is None else json.dumps(fields)
        connection.request(method, path, body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read()

    with closing(HTTPSConnection(HOST, port, timeout=TIMEOUT_S, context=context)) as connection:
        while not stopping.is_set():
            status, body = request("POST", "/v1/reserve", {"tubes": ["webhooks"], "timeout_s": 1})
            if status != 200:
                return
            for job in json.loads(body)["jobs"]:
                path = f"/v1/jobs/{job['id']}?token={job['token']}"
                run_job(job["body"], lambda path=path: request("DELETE", path)[0] == 204)


def work_over_beanstalkd(port, context):
    def ask(line):
        connection.sendall(line + b"\r\n")
        return replies.readline().split() or [b""]

    with (
        socket.create_connection((HOST, port), TIMEOUT_S) as plain,
        context.wrap_socket(plain, server_hostname=HOST) as connection,
        connection.makefile("rb") as replies,
    ):
        if ask(b"watch mail")[0] != b"WATCHING" or ask(b"ignore default")[0] != b"WATCHING":
            return
        while not stopping.is_set():
            word, *numbers = ask(b"reserve-with-timeout 1")
            if word == b"RESERVED":
                step, command = replies.readline().strip().decode(), b"delete " + numbers[0]
                run_job(step, lambda command=command: ask(command) == [b"DELETED"])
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
