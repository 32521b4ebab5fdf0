"""The clients of an application: one for each process, and one for each event loop."""

import asyncio
import os
from collections.abc import AsyncGenerator
from typing import Any

from raftd.client import AsyncClient, Client, Duration
from raftd.work.startup.application import WorkerApplication

#: The event loop, the URL, the timeout, and the current values of $RAFTD_URL and $RAFTD_TOKEN.
_Key = tuple[asyncio.AbstractEventLoop, str | None, Duration | None, str | None, str | None]

_open: dict[_Key, tuple[AsyncClient, AsyncGenerator[None]]] = {}


class SharedClients:
    """The shared clients for the current URL of `app`. None selects the default timeout."""

    def __init__(self, app: WorkerApplication, timeout: Duration | None) -> None:
        self._app = app
        self._timeout = timeout
        self._options: dict[str, Any] = {} if timeout is None else {"timeout": timeout}

    def create(self) -> Client:
        return Client(self._app.url, **self._options)

    def find(self) -> Client:
        return Client.shared(self._app.url, **self._options)

    async def find_async(self) -> AsyncClient:
        """Return the client of the running event loop. It is closed when that loop shuts down."""
        loop, url = asyncio.get_running_loop(), self._app.url
        key = loop, url, self._timeout, os.environ.get("RAFTD_URL"), os.environ.get("RAFTD_TOKEN")
        if key not in _open:
            for other in [other for other in list(_open) if other[0].is_closed()]:
                _open.pop(other, None)  # its loop was closed without a shutdown
            client = AsyncClient(url, **self._options)
            _open[key] = client, (closer := _close_at_shutdown(key, client))
            await anext(closer)
        return _open[key][0]


async def _close_at_shutdown(key: _Key, client: AsyncClient) -> AsyncGenerator[None]:
    """A loop has no shutdown hook, but `asyncio.run` closes its unfinished generators."""
    try:
        yield
    finally:
        if _open.pop(key, None):
            await client.close()
