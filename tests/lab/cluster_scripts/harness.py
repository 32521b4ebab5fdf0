"""Cluster scripts: commands for a simulated cluster and their expected output, like the `testdata`
of etcd-io/raft.

A script is a sequence of blocks: commands, a line `----`, and the output while they ran. Set
RAFTD_REWRITE=1 to write the current output to the files, then review the difference.

    cluster N             start N nodes
    elect N               start an election on node N
    leader                run until a leader is ready
    run MS                run for MS milliseconds
    partition 1 2 | 3     connect only the nodes of each group
    heal                  connect all nodes
    crash N …             stop nodes as by SIGKILL and a power failure
    restart N …           start nodes again
    wipe N                replace the disk of a stopped node
    stall N               suspend disk writes
    resume N              resume disk writes
    corrupt N             change a byte in the last batch of a stopped node
    status                print the status of all nodes
    jobs N                print all jobs in the state of node N
    compare               wait until all nodes have applied all entries, and compare their states
    NAME@N VERB …         send a command as client NAME, which is connected to node N:
                          put BODY [pri=] [delay=] [ttr=], use T, watch T, ignore T,
                          reserve [timeout=], delete ID, release ID, bury ID, touch ID, kick N,
                          pause T S, peek ID, stats-job ID
    NAME closes           close the connection of client NAME
"""

import re
from pathlib import Path

from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r
from raftd.protocol.wire.line import encode_reply
from raftd.server.jobs import queries
from raftd.server.jobs.model.job import Job


class Script:
    """A simulated cluster and its clients, controlled by the commands of a script."""

    def __init__(self) -> None:
        self.output: list[str] = []
        self.cluster: SimCluster | None = None
        self.clients: dict[str, Client] = {}

    def run_block(self, lines: list[str]) -> list[str]:
        self.output = []
        for line in lines:
            self.run_command(line)
        return self.output or ["(nothing)"]

    def run_command(self, line: str) -> None:
        target, *args = line.split()
        if "@" in target:
            self.send(target, args)
        elif args == ["closes"]:
            self.clients.pop(target).close()
            self.cluster.run(20)
        else:
            getattr(self, "do_" + target)(*args)

    # -- the cluster --------------------------------------------------------------------------

    def do_cluster(self, count: str) -> None:
        self.cluster = SimCluster(int(count), log=self.print_line)
        self.cluster.start()
        self.cluster.run(5)

    def print_line(self, line: str) -> None:
        self.output.append(line)

    def do_elect(self, node: str) -> None:
        self.cluster[int(node)].raft.election.campaign("requested by the script")
        self.cluster[int(node)].wake()
        self.cluster.run(100)

    def do_leader(self) -> None:
        if not self.cluster.run(
            10_000,
            lambda: (
                self.cluster.leader != 0
                and self.cluster[self.cluster.leader].raft.has_committed_in_term
            ),
        ):
            self.output.append("no leader within 10 s")
        self.cluster.run(60)

    def do_run(self, ms: str) -> None:
        self.cluster.run(int(ms))

    def do_partition(self, *words: str) -> None:
        groups: list[set[int]] = [set()]
        for word in words:
            if word == "|":
                groups.append(set())
            else:
                groups[-1].add(int(word))
        self.cluster.partition(*groups)

    def do_heal(self) -> None:
        self.cluster.heal()

    def do_crash(self, *nodes: str) -> None:
        for node in nodes:
            self.cluster.crash(int(node))
            for name in [name for name, client in self.clients.items() if client.node == int(node)]:
                del self.clients[name]

    def do_restart(self, *nodes: str) -> None:
        for node in nodes:
            self.cluster.start(int(node))
            self.output += [
                f"node {node}: {note.text}"
                for note in self.cluster.processes[int(node)].opened.notes
            ]
        self.cluster.run(5)

    def do_wipe(self, node: str) -> None:
        self.cluster.disks[int(node)] = type(self.cluster.disks[1])()

    def do_stall(self, node: str) -> None:
        self.cluster.processes[int(node)].worker.stalled = True

    def do_resume(self, node: str) -> None:
        self.cluster.processes[int(node)].worker.resume()

    def do_corrupt(self, node: str) -> None:
        files = self.cluster.disks[int(node)].files
        file = files[max(path for path in files if path.endswith(".log"))]
        file.cached[len(file.cached.rstrip(b"\0")) - 3] ^= 0x20
        file.durable[:] = file.cached

    def do_status(self) -> None:
        for node, process in sorted(self.cluster.processes.items()):
            status = process.node.status()
            self.output.append(
                f"node {node}: {status['role']} in term {status['term']}, leader "
                f"{status['leader']}, applied {status['applied-index']}"
            )

    def do_jobs(self, node: str) -> None:
        machine = self.cluster[int(node)].machine
        for id, job in sorted(machine.jobs.items()):
            self.output.append(
                f"job {id} {job.body.decode()!r} in {job.tube.name}: {job.state.name.lower()}"
            )
        if not machine.jobs:
            self.output.append("no jobs")

    def do_compare(self) -> None:
        cluster = self.cluster

        def have_applied_all() -> bool:
            machines = [process.node.machine for process in cluster.processes.values()]
            last_indexes = {
                process.node.raft.log.last_index for process in cluster.processes.values()
            }
            return {machine.applied_index for machine in machines} == last_indexes and len(
                last_indexes
            ) == 1

        if not cluster.run(5_000, have_applied_all):
            self.output.append("the nodes do not catch up")
        digests = {process.node.machine.digest() for process in cluster.processes.values()}
        self.output.append(
            "all nodes have the same state"
            if len(digests) == 1
            else "THE NODES HAVE DIFFERENT STATES"
        )

    # -- clients ------------------------------------------------------------------------------

    def send(self, target: str, args: list[str]) -> None:
        name, node = target.split("@")
        if name not in self.clients:
            self.clients[name] = Client(self, name, int(node))
        verb, *rest = args
        options = dict(item.split("=") for item in rest if "=" in item)
        self.clients[name].send(verb, [item for item in rest if "=" not in item], options)
        self.cluster.run(20)


class Client:
    """A client with a session at one node."""

    def __init__(self, script: Script, name: str, node: int) -> None:
        self.script, self.name, self.node = script, name, node
        self.process = script.cluster.processes[node]
        self.session = self.process.node.open_session(self.connection_lost)

    def connection_lost(self) -> None:
        self.script.output.append(f"{self.name}: connection closed, outcome unknown")
        self.script.clients.pop(self.name, None)

    def close(self) -> None:
        self.session.close()
        self.process.node.wake()

    def print_reply(self, result: object, index: int) -> None:
        if isinstance(result, r._Reply):
            text = encode_reply(result).decode().strip().replace("\r\n", " ")
        elif isinstance(result, Job):
            text = f"FOUND {result.id} {result.body.decode()}"
        else:
            text = str(result)
        if self.process.alive:
            self.script.output.append(f"{self.name}: {text}")

    def send(self, verb: str, args: list[str], options: dict[str, str]) -> None:
        n = self.session.number
        ms = {key: round(float(value) * 1000) for key, value in options.items() if key != "pri"}
        pri = int(options.get("pri", 100))
        match verb, args:
            case "put", [body]:
                command = c.Put(n, pri, ms.get("delay", 0), ms.get("ttr", 60_000), body.encode())
            case "use", [tube]:
                command = c.Use(n, tube)
            case "watch", [tube]:
                command = c.Watch(n, tube)
            case "ignore", [tube]:
                command = c.Ignore(n, tube)
            case "reserve", []:
                command = c.Reserve(n, ms.get("timeout"))
            case "delete", [id]:
                command = c.Delete(n, int(id))
            case "release", [id]:
                command = c.Release(n, int(id), pri, ms.get("delay", 0))
            case "bury", [id]:
                command = c.Bury(n, int(id), pri)
            case "touch", [id]:
                command = c.Touch(n, int(id))
            case "kick", [count]:
                command = c.Kick(n, int(count))
            case "pause", [tube, seconds]:
                command = c.PauseTube(n, tube, int(seconds) * 1000)
            case "peek", [id]:
                self.session.read(queries.peek(int(id)), self.print_reply)
                self.process.node.wake()
                return
            case "stats-job", [id]:
                self.session.read(queries.stats_job(int(id)), self.print_reply)
                self.process.node.wake()
                return
            case _:
                raise ValueError(f"no such command: {verb} {args}")
        self.session.submit(command, self.print_reply)
        self.process.node.wake()


_BYTES = re.compile(r"\b\d+(?= bytes\b)|(?<=-at-)\d+")


def run_script(path: Path, rewrite: bool = False) -> tuple[str, str]:
    """Run a script. Return its text and the text with the current output."""
    expected = path.read_text()
    script, blocks = Script(), []
    for block in expected.strip().split("\n\n"):
        lines = block.split("\n")
        comments = [line for line in lines if line.startswith("#")]
        lines = [line for line in lines if not line.startswith("#")]
        if not lines:
            blocks.append(block)
            continue
        commands = lines[: lines.index("----")] if "----" in lines else lines
        blocks.append("\n".join([*comments, *commands, "----", *script.run_block(commands)]))
    if script.cluster is not None and script.cluster.failures:
        blocks.append(f"# a node failed: {script.cluster.failures}")
    # sizes depend on the storage format, which scripts do not test
    current = _BYTES.sub("…", "\n\n".join(blocks) + "\n")
    if rewrite:
        path.write_text(current)
    return expected, current
