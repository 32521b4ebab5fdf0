"""Call the functions of a module for each line `[NAME, ARGUMENT, …]`, and answer with a line."""

import asyncio
import inspect
import json
import sys
from importlib import import_module
from itertools import cycle, islice
from pathlib import Path
from typing import Any

_ORDERS = json.loads(Path("orders.json").read_text())


def list_orders(count: int, orders: list[Any] = _ORDERS) -> list[Any]:
    return list(islice(cycle(orders), count))


def main() -> None:
    module = import_module(sys.argv[1])
    with asyncio.Runner() as runner:
        for line in sys.stdin:
            name, *arguments = json.loads(line)
            if inspect.iscoroutine(result := getattr(module, name)(*arguments)):
                runner.run(result)
            print(flush=True)


if __name__ == "__main__":
    main()
