"""The producer and the handler that run in pods. Each prints a job's number and the time."""

import logging
import os
import time
from itertools import count

from raftd.client import Client
from raftd.common.errors import RaftdError

TUBE = "shop.load"
#: The producer waits while this file exists.
PAUSE = "/dev/shm/pause"

if "KUBERNETES_SERVICE_HOST" in os.environ:  # the kubelet would rotate a log of 10 MB
    logging.getLogger("raftd.work").addFilter(lambda record: ": done," not in record.getMessage())


def work(job):
    os.write(1, f"ran {job.text} {time.time():.2f}\n".encode())


def produce():
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    with Client(timeout=20) as client:
        for number in count():
            time.sleep(0.1)  # the rate
            if os.path.exists(PAUSE):
                continue
            try:
                client.put(TUBE, str(number))
                print("put", number, f"{time.time():.2f}", flush=True)
            except RaftdError as error:
                print("failed", number, f"{time.time():.2f}", repr(error), flush=True)


if __name__ == "__main__":
    produce()
