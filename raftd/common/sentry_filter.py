"""Keeps the variables of raftd's frames out of Sentry's events, even without `RaftdIntegration`.

Sentry filters variables by name. The frames of raftd hold the same secrets under other names, such
as `body` and `args`.
"""

import sys
from typing import Any

_is_installed = False


def hide_variables_from_sentry() -> None:
    """Install the filter if the application has imported Sentry's SDK. A further call is cheap."""
    global _is_installed
    if _is_installed:
        return
    if install := getattr(sys.modules.get("sentry_sdk.scope"), "add_global_event_processor", None):
        install(_remove_own_variables)
        _is_installed = True


def _remove_own_variables(event: dict[str, Any], hint: object) -> dict[str, Any]:
    for kind in "exception", "threads":
        for value in (event.get(kind) or {}).get("values", ()):
            for frame in (value.get("stacktrace") or {}).get("frames", ()):
                if (frame.get("module") or "").startswith("raftd."):
                    frame.pop("vars", None)
    return event
