"""The command. Each figure includes the start of its process."""

import json

from tools.measure_interfaces.setup import Row, Setup, Way

_EXPORTED_JOBS = 20_000
_PUT = "import plain; plain.put_many({})"
_FIND = "import plain; list(plain.queue.find('orders'))"


def add_tubes(setup: Setup, tubes: int, jobs: int) -> None:
    """Spread jobs over the tubes `set-TUBES.NUMBER`."""
    for number in range(tubes):
        setup.fill(f"set-{tubes}.{number}", jobs // tubes)


def _add_idle_tubes(setup: Setup, count: int) -> None:
    for number in range(count):
        setup.queue.put(f"tube-{number}", "")


def _add_schedules(setup: Setup, count: int) -> None:
    for number in range(count):
        times = {"cron": f"{number % 60} 3 29 2 *", "zone": "Europe/Berlin"}
        setup.queue.set_schedule(f"report-{number}", {"tube": "reports", "body": "", **times})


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
    _compare_table("tubes", _add_idle_tubes, "tubes", 200),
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
