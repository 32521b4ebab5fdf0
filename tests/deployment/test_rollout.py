"""`conf/kubernetes/rollout.sh`, with a model of the Kubernetes API in place of kubectl."""

import json
import os
import subprocess
import sys
from pathlib import Path

SCRIPT = Path(__file__).parents[2] / "conf/kubernetes/rollout.sh"


def run_command(state, program, *arguments):
    """Run kubectl or sleep. `state["waits"]` has the number of sleeps until each pod is ready."""
    waits, outdated = state["waits"], state["outdated"]
    match program, *arguments:
        case "sleep", _:
            state["waits"] = {pod: max(0, count - 1) for pod, count in waits.items()}
        case "kubectl", "get", "poddisruptionbudget", *_ if state["has_budget"]:
            print("default")
        case "kubectl", "get", "statefulset", *_:
            print(f"2,2,new,3,{3 - len(outdated) or ''},{[*waits.values()].count(0)}")
        case "kubectl", "get", "pods", *_:
            print(*outdated)
        case "kubectl", "create", "--raw", path, *_:
            pod = json.load(sys.stdin)["metadata"]["name"]
            assert path == f"/api/v1/namespaces/default/pods/{pod}/eviction"
            if any(count for other, count in waits.items() if other != pod):
                sys.exit("Error from server (TooManyRequests): Cannot evict pod")
            outdated.remove(pod)
            state["evicted"].append(pod)
            waits[pod] = 2
        case _:
            sys.exit("Error from server (NotFound)")


def roll_out(directory, has_budget):
    """Run the script while raftd-1 is not ready. Return its exit status and the final state."""
    waits = {"raftd-0": 0, "raftd-1": 100, "raftd-2": 0}
    file = directory / "state.json"
    state = {"waits": waits, "outdated": [*waits], "evicted": [], "has_budget": has_budget}
    file.write_text(json.dumps(state))
    for program in ("kubectl", "sleep"):
        (directory / program).write_text(
            f'#!/bin/sh\nexec "{sys.executable}" -IS "{__file__}" "{file}" {program} "$@"\n'
        )
        (directory / program).chmod(0o755)
    environment = {"PATH": f"{directory}:{os.defpath}"}
    result = subprocess.run(["sh", SCRIPT], env=environment, timeout=60)
    return result.returncode, json.loads(file.read_text())


def test_rollout_replaces_the_unready_pod_first_and_waits_for_each_pod(tmp_path):
    status, state = roll_out(tmp_path, has_budget=True)
    assert (status, state["evicted"]) == (0, ["raftd-1", "raftd-0", "raftd-2"])
    assert not any(state["waits"].values())


def test_rollout_evicts_nothing_without_the_disruption_budget(tmp_path):
    status, state = roll_out(tmp_path, has_budget=False)
    assert (status, state["evicted"]) == (1, [])


if __name__ == "__main__":
    file = Path(sys.argv[1])
    state = json.loads(file.read_text())
    run_command(state, *sys.argv[2:])
    file.write_text(json.dumps(state))
