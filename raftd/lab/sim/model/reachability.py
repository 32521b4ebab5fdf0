"""Reference model of the waiters of unreachable nodes."""

from typing import Any

Model = Any  # avoids a circular import
Waiter = dict[str, Any]


def find_orders(waiter: Waiter) -> Any:
    """Return the place of a request or a connection among the waiters of each tube."""
    return waiter["orders"] if "orders" in waiter else waiter["permitted"]


def skip(model: Model, tube: str, waiter: Waiter) -> bool:
    """Remove a waiter from the tube if its node is unreachable. Return whether it is."""
    if "ranks" in waiter:  # a tube set checks its own waiters
        return False
    if "orders" in waiter:
        connection = model.clients[waiter["client"]]["connection"]
    else:
        connection = waiter["key"] if model.sessions.get(waiter["key"]) is waiter else None
    since_ms, skipped = model.unreachable.get(connection and connection[0], (0, []))
    if since_ms:
        model.spend(model.cost["command"])
        if waiter.get("set"):
            waiter["orders"] = {}
        else:
            del find_orders(waiter)[tube]
        if (row := (tube, model.waiter_id(waiter))) not in skipped:
            skipped.append(row)
    return bool(since_ms)


def change(model: Model, node: int, is_reachable: bool) -> None:
    row = model.unreachable.setdefault(node, [0, []])
    row[0] = 0 if is_reachable else row[0] or model.now_ms
    while is_reachable and row[1] and model.remaining_units > 0:
        tube, id = row[1].pop(0)
        model.spend(model.cost["command"])
        for waiter in model.find_idle_workers(tube):
            if model.waiter_id(waiter) == id and waiter.get("set"):
                model.rejoin_set(waiter)
            elif model.waiter_id(waiter) == id:
                find_orders(waiter).setdefault(tube, model.next_order())
                model.dispatch(tube)
    if row == [0, []]:
        del model.unreachable[node]


def gateway_closed(model: Model, node: int) -> None:
    since_ms, _ = model.unreachable.pop(node, (0, []))
    for session in [*model.sessions.values(), *model.clients.values()]:
        if (session.get("connection") or session["key"])[0] == node:
            session["absent"] = session.get("absent") or since_ms
