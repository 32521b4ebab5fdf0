"""Start a node and run schemathesis against the specification that it serves.

A response that differs from the specification, a status of 500 or a traceback in the log is an
error.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.clusters.harness import ProcessCluster

HERE = Path(__file__).parent


def main() -> int:
    with tempfile.TemporaryDirectory() as directory, ProcessCluster(Path(directory), 1) as cluster:
        cluster.leader()
        host, port = cluster.address(1, "http")
        tool = Path(sys.executable).parent / "schemathesis"
        command = [
            tool,
            "--config-file",
            HERE / "schemathesis.toml",
            "run",
            f"http://{host}:{port}/v1/openapi.json",
            *sys.argv[1:],
        ]
        status = subprocess.run(command, cwd=HERE.parents[2], check=False).returncode
        log = cluster.log(1)
        if "Traceback" in log or "Unhandled" in log:
            print(log[-10_000:])
            return 1
        return status


if __name__ == "__main__":
    sys.exit(main())
