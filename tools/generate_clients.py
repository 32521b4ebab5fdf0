"""Generate the blocking client and the Twisted client from the asyncio client.

`python -m tools.generate_clients` writes both files. A test checks that they are up to date.
"""

import ast
import re
import subprocess
import sys
from pathlib import Path

import raftd.client

DIRECTORY = Path(raftd.client.__file__).resolve().parent
SOURCE = DIRECTORY / "asynchronous.py"

BLOCKING = '''"""The blocking client: each call waits for its result.

Generated from `asynchronous.py` by `python -m tools.generate_clients`. Do not edit.

    >>> from raftd.client import Client
    >>> with Client() as queue:  # connects to $RAFTD_URL, or to the node on this machine
    ...     id = queue.put("mail", "hello")
    ...     job = queue.reserve("mail", timeout=10)
    ...     print(job.text, job.attempts)
    ...     job.delete()
    ...     for job in queue.jobs("mail"):
    ...         with job:  # deletes the job, or fails it if an exception is raised
    ...             print(job.text)
    ...         break
    hello 0
    another
"""
'''

TWISTED = '''"""The Twisted client: each call returns a Deferred.

Generated from `asynchronous.py` by `python -m tools.generate_clients`. Do not edit.

>>> from twisted.internet.task import react
>>> from raftd.client import TwistedClient
>>> async def work(reactor):
...     queue = TwistedClient()  # connects to $RAFTD_URL, or to the node on this machine
...     queue.startService()  # or queue.setServiceParent(application)
...     await queue.put("mail", "hello")
...     job = await queue.reserve("mail", timeout=10)
...     print(job.text)
...     await job.delete()
...     await queue.stopService()
>>> react(work)  # doctest: +IGNORE_EXCEPTION_DETAIL
Traceback (most recent call last):
SystemExit: 0
"""
'''

#: Names of the asyncio client, and those of the blocking client.
BLOCKING_NAMES = {
    "AsyncSubscription": "ThreadSubscription",
    "AsyncDriver": "ThreadDriver",
    "drivers.asyncio": "drivers.thread",
    "AsyncIterator": "Iterator",
    "AsyncClient": "Client",
    "AsyncJobs": "Jobs",
    "AsyncJob": "Job",
    "AsyncParentJob": "ParentJob",
    "StopAsyncIteration": "StopIteration",
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__aiter__": "__iter__",
    "__anext__": "__next__",
    "async ": "",
    "await ": "",
}

TWISTED_NAMES = {
    "AsyncSubscription": "TwistedSubscription",
    "AsyncDriver": "TwistedDriver",
    "drivers.asyncio": "drivers.twisted",
    "AsyncClient": "TwistedClient",
    "AsyncJobs": "TwistedJobs",
    "AsyncJob": "TwistedJob",
    "AsyncParentJob": "TwistedParentJob",
}

#: Methods that stay coroutines in the Twisted client. They change the caller's context variables,
#: of which a Deferred would have a copy.
COROUTINES = ("__aenter__", "__aexit__")


def replace(text: str, names: dict[str, str]) -> str:
    return re.sub("|".join(names), lambda match: names[match[0]], text)


def generate_blocking(source: str) -> str:
    """Return the source of the blocking client: without `async` and `await`."""
    return replace(source, BLOCKING_NAMES)


def generate_twisted(source: str) -> str:
    """Return the source of the Twisted client: methods return Deferreds."""
    source = replace(source, TWISTED_NAMES)
    # The client is a Twisted service, whose `parent` is the service that contains it.
    before, name, client = source.partition("class TwistedClient(")
    before = before.replace("_client.parent(", "_client.parent_job(")
    client = client.replace("def parent(", "def parent_job(").replace(
        "See `parent`", "See `parent_job`"
    )
    source = before + name + client
    lines = source.splitlines(keepends=True)
    methods = [
        node
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name not in COROUTINES
    ]
    for method in sorted(methods, key=lambda node: -node.lineno):
        span = slice(method.lineno - 1, method.end_lineno)
        lines[span] = [_with_deferred(method, "".join(lines[span]))]
    return "".join(lines)


def _with_deferred(method: ast.FunctionDef | ast.AsyncFunctionDef, text: str) -> str:
    """Return the text of a method that returns a Deferred instead of a coroutine or an iterator."""
    result = ast.unparse(method.returns)
    is_iterator = result.startswith("AsyncIterator[")
    if isinstance(method, ast.AsyncFunctionDef):
        awaits = {node for node in ast.walk(method) if isinstance(node, ast.Await)}
        if awaits != _find_results(method):
            return f"    @{'as_deferred_list' if is_iterator else 'as_deferred'}\n{text}"
    elif not is_iterator:
        return text
    # The method only passes on the result of another method, which is now a Deferred.
    returned = result.replace("AsyncIterator", "list")
    text = text.replace("async def", "def").replace(f"-> {result}:", f"-> Deferred[{returned}]:")
    return text.replace("return await ", "return ").replace("await ", "return ")


def _find_results(method: ast.AsyncFunctionDef) -> set[ast.AST | None]:
    """Return the expressions that end a method: its last statement, and the returns before it."""
    *first, last = method.body
    branches = [node for branch in first if isinstance(branch, ast.If) for node in branch.body]
    returns = [node for node in branches if isinstance(node, ast.Return)]
    return {getattr(node, "value", None) for node in [*returns, last]}


def finish(source: str, docstring: str, imports: str = "") -> str:
    """Return a formatted module with this docstring and only the imports that it needs."""
    _, _, rest = source.split('"""', 2)
    text = docstring + rest.replace("\n\nfrom collections", f"\n\n{imports}from collections", 1)
    for command in (
        ["check", "--fix", "--unsafe-fixes", "--select", "F401,I,UP028", "--quiet"],
        ["format", "--quiet"],
    ):
        text = subprocess.run(
            [sys.executable, "-m", "ruff", *command, "--stdin-filename", str(SOURCE), "-"],
            input=text,
            capture_output=True,
            text=True,
            check=True,
            cwd=DIRECTORY,
        ).stdout
    return text


def generate() -> dict[Path, str]:
    """Return the text of each generated file."""
    source = SOURCE.read_text()
    twisted = (
        "from twisted.internet.defer import Deferred\n"
        "from raftd.client.drivers.twisted import as_deferred, as_deferred_list\n"
    )
    return {
        DIRECTORY / "blocking.py": finish(generate_blocking(source), BLOCKING),
        DIRECTORY / "deferred.py": finish(generate_twisted(source), TWISTED, twisted),
    }


if __name__ == "__main__":
    for path, text in generate().items():
        path.write_text(text)
