"""Run the Python examples of a page in order, against the node at `$RAFTD_URL`.

    python example_runner.py < examples.json

Many examples are fragments. This program supplies the names that they assume, the jobs that they
reserve, and the event loop that they need.
"""

import ast
import asyncio
import inspect
import json
import logging
import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, redirect_stdout
from functools import partial
from io import StringIO
from pathlib import Path
from textwrap import indent
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

from raftd.client import AsyncClient, Client

#: The tubes from which examples reserve jobs that they have not put.
_TUBES = ("mail", "clicks")
_CELERY_APPLICATION = """
import raftd.celery
from celery import Celery

app = Celery("shop")
raftd.celery.configure(app)

@app.task
def count_words(path): pass
"""


def _limit_loops(tree):
    """End each loop over a subscription after its first job."""
    for node in ast.walk(tree):
        if isinstance(node, ast.For | ast.AsyncFor) and "jobs" in ast.unparse(node.iter):
            node.body.append(ast.Break())
    return ast.fix_missing_locations(tree)


def _answer_reports():
    with Client() as worker:
        for job in worker.jobs("reports"):
            job.delete(b"{}")


def _set_up_django(names):
    """Configure Django with the settings of the example, and import what later ones assume."""
    import django
    from django.conf import settings
    from django.db import transaction

    apps = [app for app in names.pop("INSTALLED_APPS") if app is not ...]
    if django.VERSION < (6,):
        import django_tasks

        sys.modules["django.tasks"] = django_tasks
        apps.append("django_tasks")
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(
        SECRET_KEY="test",
        INSTALLED_APPS=apps,
        TASKS=names["TASKS"],
        DATABASES={"default": database},
    )
    django.setup()
    order = MagicMock(id=17)
    model = MagicMock(**{"objects.create.return_value": order})
    names |= {"transaction": transaction, "Order": model, "order": order, "customer": order}


async def _run_in_asyncio(code, names):
    names = {**names, "send": AsyncMock()}
    if "kicker" in code.co_names:
        await names["broker"].startup()
        names["send"] = names["broker"].register_task(lambda text: None, "send")
    async with AsyncClient() as queue:
        await eval(code, {**names, "queue": queue})


def _run_in_twisted(tree, names):
    from twisted.internet import defer, reactor

    function = ast.parse("def run(): pass")
    function.body[0].body = tree.body
    exec(compile(function, "<example>", "exec"), names)
    results = []

    def start():
        done = defer.inlineCallbacks(names["run"])().addBoth(results.append)
        done.addBoth(lambda _: reactor.stop())

    reactor.callWhenRunning(start)
    reactor.run()
    if results != [None]:
        results[0].raiseException()


def _yields_outside_functions(node):
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return False
    children = ast.iter_child_nodes(node)
    return isinstance(node, ast.Yield) or any(map(_yields_outside_functions, children))


def _run(source, names):
    tree = _limit_loops(ast.parse(source))
    if _yields_outside_functions(tree):
        _run_in_twisted(tree, names)
        return
    code = compile(tree, "<example>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    if code.co_flags & inspect.CO_COROUTINE:
        asyncio.run(_run_in_asyncio(code, names))
        return
    exec(code, names)
    if "INSTALLED_APPS" in names:
        _set_up_django(names)
    for name in re.findall(r"^def (test_\w+)", source, re.MULTILINE):
        _run_test(names[name], names)


def _run_test(test, names):
    with redirect_stdout(StringIO()) as output:
        capsys = SimpleNamespace(readouterr=lambda: SimpleNamespace(out=output.getvalue()))
        fixtures = {**names, "capsys": capsys}
        test(*(fixtures[name] for name in inspect.signature(test).parameters))


def _prepare(source, names, stack):
    """Perform the steps that the page gives as text or as commands. Return the code to run."""
    if "INSTALLED_APPS +=" in source:
        names["INSTALLED_APPS"] = ["django.contrib.auth", "django.contrib.contenttypes"]
    if source.startswith("welcome.using("):
        names["INSTALLED_APPS"] = ["raftd.django"]
        names["TASKS"] = {"default": {"BACKEND": "raftd.django.RaftdBackend"}}
        _set_up_django(names)
        exec("from django.tasks import task\n@task\ndef welcome(name): pass", names)
    if "count_words.kiq" in source:
        command = [sys.executable, "-m", "taskiq", "worker", "shop:broker", "--workers", "1"]
        stack.callback(stack.enter_context(subprocess.Popen(command)).terminate)
        sys.argv[1:] = ["shop.py"]
    if "producer.batch()" in source:  # continues the example of the guide to Celery
        names["paths"] = ["first.txt", "second.txt"]
        exec(_CELERY_APPLICATION, names)
    if source.startswith("approval = Signal("):
        return f"from raftd.tasks import Signal, step\nCart = dict\n{source}"
    if "except StepFailed" in source or "find_merge" in source:
        return f"async def task():\n{indent(source, '    ')}"  # a step runs only in a task
    if 'find_sync("order-7")' in source:
        names["queue"].put_unique("orders.fulfil", '{"order": 7, "items": []}', "order-7")
    if "sentry_sdk.init(" in source:  # without an address, it connects to nothing
        return source.replace('"http://key@localhost/1"', '""')
    if source.startswith("# accounts.py"):
        names["INSTALLED_APPS"] = ["django.contrib.auth", "django.contrib.contenttypes"]
        names["TASKS"] = {}
        _set_up_django(names)
    if "cancel(1)" in source:  # the pages share a node, so job 1 is gone
        return source.replace("cancel(1)", f"cancel({names['queue'].put('later', '')})")
    if "from shop import send_receipt" in source:
        names["queue"].clear("receipts", "ready")
        handler = Path("shop.py")
        handler.write_text(handler.read_text().replace("['subject']", ".get('subject')"))
    return source


def main():
    sys.path.insert(0, os.getcwd())
    Client.shared().set_policy("reports", {"retain_s": 60})
    threading.Thread(target=_answer_reports, daemon=True).start()
    # Tasks are found by the name of their module.
    names = vars(sys.modules[__name__])
    names |= {"logging": logging, "signal": signal, "partial": partial, "body": b"body"}
    names |= {"raftd_url": os.environ["RAFTD_URL"], "send": MagicMock(), "count": MagicMock()}
    for source in json.load(sys.stdin):
        print(source, flush=True)
        if match := re.match(r"# (\w+\.py)\n", source):
            Path(match[1]).write_text(source)
        if "app.conf" in source:
            from celery import Celery

            names |= {"Celery": Celery, "app": Celery("shop", broker=names["raftd_url"])}
        with Client() as queue, ExitStack() as stack:
            for tube in _TUBES:
                # Jobs that earlier examples have left reserved or delayed would return later.
                queue.cancel_many(list(queue.find(tube)))
                if "def test_" not in source:
                    queue.put_many(tube, [b"{}"] * 2)
            names["queue"] = queue
            _run(_prepare(source, names, stack), names)


if __name__ == "__main__":
    main()
