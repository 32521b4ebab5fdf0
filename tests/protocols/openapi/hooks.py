"""Hooks that change the requests of schemathesis."""

import schemathesis


def _is_valid_timeout(fields):
    try:
        return 0 < float(fields["timeout_s"]) <= 55
    except LookupError, OverflowError, TypeError, ValueError:
        return False


@schemathesis.hook
def before_call(context, case, kwargs):
    """Shorten waits for jobs, and request the first event of each stream."""
    if _is_valid_timeout(case.body) and not isinstance(case.body["timeout_s"], str):
        case.body = {**case.body, "timeout_s": 0.05}
    if case.operation.path.endswith("/outcome") and _is_valid_timeout(case.query):
        case.query = {**case.query, "timeout_s": 0.05}
    kinds = (case.query or {}).get("kind")
    if case.operation.path == "/events" and isinstance(kinds, list):
        # The first event of a stream is the role of the node, if this kind is requested.
        case.query = {**case.query, "kind": [*kinds, "role"]}
