"""The commands for groups, parent jobs, successors and replacing, with a real node."""

import json
from pathlib import Path

ESCAPE = "\x1b[2J"


def words(result):
    return " ".join(result.output.split())


def test_groups_are_put_limited_and_listed(raftd, queue, tube):
    Path("tubes.yaml").write_text(f"{tube}: {{ordered: true, group_concurrency: 1}}")
    raftd("tube apply tubes.yaml")
    shown = words(raftd(f"tube show {tube}"))
    assert shown.endswith("group_concurrency: 1 ordered: true on_dead: hold")
    assert "requires ordered" in raftd(f"tube set {tube} ordered=false on_dead=hold", 1).stderr
    assert "removed: on_dead: hold" in words(raftd(f"tube set {tube} ordered=false"))
    raftd(f"tube set {tube} ordered=true on_dead=continue")
    assert words(raftd(f"tube set {tube} group_concurrency=1")).endswith("on_dead: continue")
    raftd("tube apply tubes.yaml")
    assert "has no groups" in raftd(f"tube groups {tube}").stderr
    Path("lines").write_text("a\nb\nc\n")
    first, second, _ = raftd(f"put {tube} --lines lines --group g{ESCAPE}").stdout.split()
    queue.put(tube, "other", group="h")
    assert raftd(f"reserve {tube}").stderr.endswith("group: g?[2J\n")

    groups = words(raftd(f"tube groups {tube}"))
    assert groups.endswith(f"g?[2J 3 0 1 2 job {first}, which is reserved h 1 1 0 0")
    (largest,) = json.loads(raftd(f"tube groups {tube} --limit 1 --json-array").stdout)
    assert (largest["name"], largest["blocked_by"]) == (f"g{ESCAPE}", "reserved")
    listed = words(raftd(f"jobs {tube} --group g{ESCAPE}"))
    assert f"{second} blocked g?[2J" in listed
    assert "other" not in listed
    assert "group g?[2J waits for other jobs of its group" in words(raftd(f"peek {second}"))
    assert f"{tube} 1 2 1 0 0" in words(raftd("tubes"))
    stats = json.loads(raftd(f"stats {tube} --json").stdout)
    assert (stats["ready"], stats["blocked"], stats["groups"]) == (1, 2, 2)
    (node,) = json.loads(raftd("status --json --timeout 20").stdout)
    assert node["status"]["job_counts"]["blocked"] == 2
    assert "blocked" in raftd("status --timeout 20").stdout
    assert raftd(f"jobs {tube} --group h --cancel").stdout == "1\n"


def test_parent_shows_its_progress_and_the_results_of_its_children(raftd, queue, tube):
    queue.set_policy(f"{tube}.child", {"retain_s": 600})
    parent = int(raftd(f"parent open {tube} album --key {tube}").stdout)
    assert int(raftd(f"parent open {tube} album --key {tube}").stdout) == parent
    first, second = map(int, raftd(f"put {tube}.child a b --parent {parent}").stdout.split())
    queue.put(f"{tube}.child", "not a child", delay=600)
    assert raftd(f"jobs {tube}.child --parent {parent} --dry-run").stdout == "2\n"
    assert f"waits for `raftd parent close {parent}`" in words(raftd(f"peek {parent}"))
    raftd(f"parent close {parent}")
    queue.reserve(f"{tube}.child").delete("small")
    queue.reserve(f"{tube}.child").bury()
    assert "children 1 of 2 ended (1 done); 1 buried" in words(raftd(f"peek {parent}"))
    assert "waits for children" in words(raftd(f"jobs {tube}"))
    assert json.loads(raftd(f"peek {parent} --json").stdout)["children"]["buried"] == 1

    queue.kick_job(second)
    queue.reserve(f"{tube}.child").delete(b"\xff\n")
    job = json.loads(raftd(f"reserve {tube} --json --wait 20").stdout)
    assert (job["body"], job["children"]["done"]) == ("album", 2)
    assert raftd(f"parent results {parent}").stdout_bytes == b"small\n\xff\n"
    results = json.loads(raftd(f"parent results {parent} --json-array").stdout)
    encodings = [(result["id"], result.get("encoding")) for result in results]
    assert encodings == [(first, None), (second, "base64")]
    assert str(parent) in raftd(f"put {tube}.child c --parent {parent}", 1).stderr


def test_parent_expires_unless_it_is_closed(raftd, tube):
    parent = int(raftd(f"parent open {tube} --close-within 0.001").stdout)
    assert "has expired" in raftd(f"wait {parent} --wait-timeout 20", 5).stderr
    assert str(parent) in raftd(f"parent close {parent}", 1).stderr


def test_delete_puts_all_successors_or_none(raftd, queue, tube):
    queue.set_policy(f"{tube}.next", {"max_jobs": 2})
    queue.put(tube, "step")
    job = json.loads(raftd(f"reserve {tube} --json").stdout)
    Path("body").write_bytes(b"\xff")
    delete = f"delete {job['id']} --token {job['token']} --group g --put {tube}.next a"
    assert "never fit" in raftd(f"{delete} --put {tube}.next b --put {tube}.next c", 1).stderr
    ids = raftd(f"{delete} --put-file {tube}.next body").stdout.split()
    assert "is not reserved" in raftd(delete, 1).stderr
    found = [(str(job.id), job.body, job.group) for job in queue.find(f"{tube}.next")]
    assert found == [(ids[0], b"a", "g"), (ids[1], b"\xff", "g")]


def test_job_is_replaced_and_found_by_its_key(raftd, queue, tube):
    put, peek = f"put {tube} --unique key --replace", f"peek --tube {tube} --unique key"
    assert "no job with the unique key 'key'" in raftd(peek, 1).stderr
    id = raftd(f"{put} old").stdout
    assert raftd(f"{put} new --delay 6000 --max-delay 600").stdout == id
    job = json.loads(raftd(f"{peek} --json").stdout)
    assert (job["body"], job["unique"], job["state"]) == ("new", "key", "delayed")
    assert job["left_s"] <= 600
    queue.kick_job(int(id))
    raftd(f"reserve {tube}")
    assert raftd(f"{put} newer").stdout != id
    assert "waits for the reserved job that it replaces" in words(raftd(peek))
