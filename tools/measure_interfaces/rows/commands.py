"""The command. Each figure includes the start of its process."""

import json
from collections.abc import Iterable
from itertools import batched

from raftd.client import RaftdError, internal
from raftd.client.calls import puts, schedules
from raftd.client.calls.base import Call
from tools.measure_interfaces.setup import Row, Setup, Way

_EXPORTED_JOBS = 20_000
_PUT = "import plain; plain.put_many({})"
_FIND = "import plain; list(plain.queue.find('orders'))"


def _call_all(setup: Setup, calls: Iterable[Call[object]]) -> None:
    for outcome in internal.call_all([(setup.queue, call) for call in calls]):
        if isinstance(outcome, RaftdError):
            raise outcome


def add_tubes(setup: Setup, tubes: int, jobs: int = 0) -> None:
    """Spread jobs over the tubes `set-TUBES.NUMBER`. Each has at least one."""
    orders = setup.list_orders(max(1, jobs // tubes))
    batches = list(batched((json.dumps(each).encode() for each in orders), 1_000, strict=False))
    names = (f"set-{tubes}.{number}" for number in range(tubes))
    _call_all(setup, (puts.put(name, list(each), {}) for name in names for each in batches))


def _add_schedules(setup: Setup, count: int) -> None:
    common = {"tube": "reports", "body": "", "zone": "Europe/Berlin"}
    plans = {f"report-{n}": {"cron": f"{n % 60} {n % 24} 1 * *", **common} for n in range(count)}
    _call_all(setup, (schedules.set_schedule(name, plan, None) for name, plan in plans.items()))


def _add_jobs(setup: Setup, count: int) -> None:
    setup.queue.clear("orders", "ready")
    setup.fill("orders", count)


def _after(prepare: Way, *arguments: str) -> Way:
    """Return the way that runs Python with `arguments`, in which `{}` is the size."""

    def way(setup: Setup, size: int) -> float:
        setup.once(prepare, size)
        return setup.time(lambda: setup.run(*(each.format(size) for each in arguments)))

    return way


def _command(prepare: Way, command: str) -> Way:
    return _after(prepare, "-m", "raftd", *command.split())


def _compare_table(name: str, prepare: Way, command: str, size: int) -> Row:
    ways = _command(prepare, command), "--json", _command(prepare, f"{command} --json")
    return Row(f"command.table.{name}", *ways, size, name, target=2)


def _export(setup: Setup, tubes: int) -> float:
    setup.once(add_tubes, tubes, _EXPORTED_JOBS)
    return setup.time(lambda: setup.run("-m", "raftd", "export", f"set-{tubes}.*"))


def _import(setup: Setup, size: int) -> float:
    # An import skips a file that it has read before.
    tube = f"orders-{len(list(setup.directory.glob('*.jsonl')))}"
    lines = ({"tube": tube, "json": {"order": order}} for order in setup.list_orders(size))
    (setup.directory / f"{tube}.jsonl").write_text("\n".join(map(json.dumps, lines)))
    return setup.time(lambda: setup.run("-m", "raftd", "import", f"{tube}.jsonl"))


def _write_lines(setup: Setup, size: int) -> None:
    (setup.directory / "lines").write_text("\n".join(map(json.dumps, setup.list_orders(size))))


_PUT_MANY = _after(_write_lines, "-c", _PUT)
ROWS = [
    Row("command.export", _export, "one tube", lambda setup, _: _export(setup, 1), 50, "tubes", 2),
    _compare_table("tubes", add_tubes, "tubes", 200),
    _compare_table("schedules", _add_schedules, "schedule list", 1_000),
    _compare_table("jobs", _add_jobs, "jobs orders --limit {}", 500),
    Row(
        "command.jobs",
        _command(_add_jobs, "jobs orders --json"),
        "Client.find",
        _after(_add_jobs, "-c", _FIND),
        1_000,
    ),
    Row(
        "command.put",
        _command(_write_lines, "put orders --lines lines"),
        "put_many",
        _PUT_MANY,
        2_000,
    ),
    Row("command.import", _import, "put_many", _PUT_MANY, 2_000),
]
