"""Random workflows as JSON, which the property tests of Python and Node.js both run.

`python -m tests.packages.tasks.workflow_programs FIRST COUNT` prints one program per line. It has a
`seed`, a `body`, and `events` from outside: `[ms, "signal" | "message" | "cancel", value]`. A
signal's value is also its name, and messages go to the mailbox `inbox`. The task has three attempts
and a backoff of 40 ms. A body is a list of statements, each with a unique `id` and an `op`:

| op | fields | effect |
|---|---|---|
| step | name, ms, fails, max_attempts, pause_ms | Awaits a foreign timer of `pause_ms`, and then \
a step that takes `ms`, and whose first `fails` runs raise. It returns the id of its call. |
| sleep | name, ms | |
| wait | name, ms | Waits for the signal `name`, with a timeout of `ms`. |
| receive | ms | Waits for the mailbox, with a timeout of `ms`. |
| child | name, ms, fails, timeout_ms | Spawns a child that ends after `ms`. Waits for it alone \
with the timeout, which is caught, or for all children if that is null. |
| all | branches, is_group | Runs bodies concurrently. In a group, a failure cancels the others. |
| race | branches, cancels | Continues after the first body. The others are cancelled, or awaited \
at the end of the enclosing body. |
| try | body, handler, cleanup | `handler` runs after a final failure, and `cleanup` in `finally`. |
| loop | count, body | |
| lock | body | Holds a lock that the whole job shares. |

The id of a call is the statement's id with the counters of the loops around it. An attempt's
*trace* lists what its calls have returned or raised, and the winners of its races. A test runs a
program once for each point at which a worker can crash, and checks:

1. The job ends, and by no mistake.
2. Whenever a step runs, the trace so far is a prefix of the trace of the last attempt.
3. Each step returns the id of its own call, and none runs after its result is stored.
4. A step runs at most `max_attempts` times.
5. The messages are received in the order of their sends, without gaps.
"""

import json
import sys
from itertools import count
from random import Random

_TIMES_MS = 0, 0, 5, 10, 30, 80, 200


class _Generator:
    def __init__(self, seed):
        self.random, self.ids, self.signals = Random(seed), count(1), []

    def time(self):
        return self.random.choice(_TIMES_MS)

    def body(self, branch, depth, inside=frozenset(), size=3):
        length = self.random.randint(1, size)
        return [self.statement(branch, depth, inside) for _ in range(length)]

    def statement(self, branch, depth, inside):
        """`inside` has the operations around the statement."""
        random, id = self.random, next(self.ids)
        ops = ["step"] * 4 + ["sleep", "receive", "child"] + ["wait"] * ("loop" not in inside)
        if depth < 3:
            ops += ["all", "race", "race", "try", "try", "loop"] + ["lock"] * ("lock" not in inside)
        op = random.choice(ops)
        return {"id": id, "op": op} | self.fields(op, id, branch, depth + 1, inside | {op})

    def fields(self, op, id, branch, depth, inside):
        random = self.random
        name = f"{branch}-{random.choice('ab')}"  # names repeat within a branch
        if op == "step":
            # Who is cancelled during a foreign await, or gets a lock after it, depends on time.
            may_pause = not inside & {"race", "lock", "group"}
            return {
                "name": name,
                "ms": self.time(),
                "fails": random.choice([0, 0, 0, 0, 0, 1, 1, 99]),
                "max_attempts": random.choice([None, None, None, 1, 2]),
                "pause_ms": random.choice([0, 0, 0, 20]) * may_pause,
            }
        if op == "wait":
            self.signals.append(name := f"signal-{id}")
        if op in ("sleep", "wait", "receive"):
            return {"ms": self.time()} | ({} if op == "receive" else {"name": name})
        if op == "child":
            timeout_ms = random.choice([None, self.time(), 1_000])
            fails = random.random() < 0.2
            return {"name": name, "ms": self.time(), "fails": fails, "timeout_ms": timeout_ms}
        if op in ("all", "race"):
            # A branch that outlives its statement would meet its successor of the next round.
            is_ended = "loop" in inside or random.random() < 0.5
            inside |= {"group"} if is_ended else set()
            numbers = range(random.randint(2, 3))
            branches = [self.body(f"{id}.{number}", depth, inside, 2) for number in numbers]
            return {"branches": branches, "is_group" if op == "all" else "cancels": is_ended}
        if op == "try":
            has_cleanup = not {"loop", "race"} <= inside and random.random() < 0.5
            cleanup = self.fields("step", id, f"cleanup-{id}", depth, inside | {"race"})
            return {
                "body": self.body(branch, depth, inside),
                "handler": self.body(branch, 3, inside, 2),
                "cleanup": [{"id": next(self.ids), "op": "step"} | cleanup] * has_cleanup,
            }
        extra = {"count": random.randint(2, 3)} if op == "loop" else {}
        return extra | {"body": self.body(branch, depth, inside, 2)}


def generate(seed):
    generator = _Generator(seed)
    random, body = generator.random, generator.body("main", 0, size=4)
    if '"lock"' in (text := json.dumps(body)):
        body = json.loads(text.replace('"pause_ms": 20', '"pause_ms": 0'))
    events = [[random.randrange(300), "signal", name] for name in generator.signals]
    events = [event for event in events if random.random() < 0.7]
    times = sorted(random.randrange(400) for _ in range(random.randint(0, 5)))
    events += [[ms, "message", f"message-{number}"] for number, ms in enumerate(times)]
    if random.random() < 0.25:
        events.append([random.randrange(300), "cancel", ""])
    return {"seed": seed, "body": body, "events": sorted(events, key=lambda event: event[0])}


if __name__ == "__main__":
    first, number = map(int, sys.argv[1:])
    for seed in range(first, first + number):
        print(json.dumps(generate(seed)))
