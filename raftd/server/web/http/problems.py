"""HTTP errors as problem details (RFC 9457), or in the format of the topics API."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

CONTENT_TYPE = "application/problem+json"
#: The path that lists and explains all problems.
PATH = "/v1/problems"
#: Headers sent with transient errors.
RETRY_SOON = {"Retry-After": "1"}
#: The first path segments of the topics API (`web/topics.py`).
TOPIC_PATHS = ("topic", "message", "status")
#: The status in the topics API for each status of a problem that this API defines.
_TOPIC_STATUSES = {400: 400, 404: 404, 405: 405, 413: 400, 503: 503}
_REASON_CHARACTERS = 200


class Rejected(Exception):
    """An error that is returned to the client. `problem` is a name in `PROBLEMS`."""

    def __init__(
        self, problem: str, detail: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(detail)
        self.problem = problem
        self.headers = headers


class ProblemKind(NamedTuple):
    status: int
    title: str
    advice: str


PROBLEMS: dict[str, ProblemKind] = {
    "bad-request": ProblemKind(
        400, "The request is invalid", "See `detail` for the invalid value."
    ),
    "not-authenticated": ProblemKind(
        401,
        "Authentication is required",
        "Use a token (Authorization: Bearer TOKEN), a user name and password over TLS, or a "
        "client certificate.",
    ),
    "not-authorized": ProblemKind(
        403,
        "The user is not authorized",
        "A cluster operator can grant the permission (`raftd grant`).",
    ),
    "cross-site": ProblemKind(
        403,
        "Cross-site requests are not allowed",
        "Only pages served from the same host and port can make changes.",
    ),
    "unknown-name": ProblemKind(
        403,
        "The host name is unknown",
        "Use a node's address, or add the name to `http_names` in the configuration.",
    ),
    "read-only": ProblemKind(
        403,
        "The session is read-only",
        "Sign in again without the read-only option, or use the command line. `dashboard` in "
        "the configuration can also disable changes.",
    ),
    "no-such-path": ProblemKind(
        404, "The path does not exist", "/v1/openapi.json lists all paths."
    ),
    "no-such-tube": ProblemKind(
        404, "The tube does not exist", "Declare it with PUT, or put a job into it."
    ),
    "no-such-job": ProblemKind(
        404, "The job does not exist", "The job was deleted, or the user has no read access."
    ),
    "no-such-method": ProblemKind(
        405,
        "The method is not allowed for this path",
        "The Allow header lists the supported methods.",
    ),
    "too-slow": ProblemKind(
        408, "The request did not arrive in time", "Send the whole request within ten seconds."
    ),
    "stale-token": ProblemKind(
        409,
        "The token does not match the current reservation",
        "The token is invalid, or the job's time to run or time limit has expired.",
    ),
    "reserved": ProblemKind(
        409,
        "The job is reserved",
        "Pass the reservation token; DELETE accepts it as ?token=.",
    ),
    "not-kickable": ProblemKind(
        409,
        "The job cannot be kicked",
        "Only buried and delayed jobs can be kicked, unless they wait for other jobs.",
    ),
    "not-a-parent": ProblemKind(409, "The job is not a parent", "Put a parent with `open_s`."),
    "no-waiting-parent": ProblemKind(
        409,
        "The parent does not accept children",
        "`parent` must be the id of a parent job that still waits. Nothing was changed.",
    ),
    "tube-full": ProblemKind(
        429,
        "The tube is full",
        "The tube has reached its policy's size limit. No jobs were created. Try again later.",
    ),
    "too-many-passwords": ProblemKind(
        429,
        "Too many password checks are pending",
        "Try again in a second, or use a token.",
    ),
    "over-quota": ProblemKind(
        429, "The user's quota is exceeded", "Nothing was changed. Try again later."
    ),
    "bad-job": ProblemKind(422, "The job is invalid", "See `detail` for the conflicting values."),
    "bad-search": ProblemKind(422, "The search is invalid", "See `detail` for the invalid value."),
    "results-gone": ProblemKind(
        410,
        "Results of the children are missing",
        "A child has ended without success, or results were lost.",
    ),
    "no-result": ProblemKind(
        404,
        "The result of the job is unknown",
        "The job is not done, has returned nothing, or has ended too long ago.",
    ),
    "no-such-worker": ProblemKind(
        404, "The worker does not exist", "Its session has already ended."
    ),
    "no-such-token": ProblemKind(
        404, "The token does not exist", "/v1/users lists the tokens of each user."
    ),
    "no-schedule": ProblemKind(404, "The schedule does not exist", "Create it with PUT."),
    "schedule-changed": ProblemKind(
        409,
        "The schedule version does not match",
        "Another request changed the version. Read the current version and try again.",
    ),
    "bad-schedule": ProblemKind(
        422, "The schedule is invalid", "See `detail` for the invalid field."
    ),
    "no-policy": ProblemKind(404, "The tube has no policy", "Create one with PUT."),
    "policy-changed": ProblemKind(
        409,
        "The policy version does not match",
        "Another request changed the version. Read the current version and try again.",
    ),
    "bad-policy": ProblemKind(422, "The policy is invalid", "See `detail` for the invalid field."),
    "older-node": ProblemKind(409, "Not all nodes support this feature", "Upgrade all nodes."),
    "tube-not-empty": ProblemKind(409, "The tube is not empty", "Delete the jobs first."),
    "refused": ProblemKind(
        409, "The cluster rejected the request", "See `detail` for the reason. Nothing was changed."
    ),
    "job-too-large": ProblemKind(
        413,
        "A job is too large",
        "The maximum is `max_job_size` in the configuration.",
    ),
    "too-large": ProblemKind(413, "The request is too large", "Put fewer jobs in one request."),
    "unsupported-media-type": ProblemKind(
        415,
        "The media type of the body is not supported",
        "See `detail` for the supported types.",
    ),
    "key-reused": ProblemKind(
        422,
        "The idempotency key was used for another request",
        "Use a new key for each new request.",
    ),
    "key-held": ProblemKind(
        409,
        "Another job holds the unique key of a successor",
        "Finish the job without that successor.",
    ),
    "bad-place": ProblemKind(
        422,
        "The page cursor is invalid",
        "Use `after` from the previous page, with the same sort order.",
    ),
    "no-users": ProblemKind(
        409,
        "Authentication is disabled",
        "The cluster has no users. Create one with `raftd init`.",
    ),
    "no-snapshot": ProblemKind(
        503, "The snapshot could not be written", "See `detail` for the reason."
    ),
    "not-declared": ProblemKind(
        409,
        "The tube was not declared",
        "An undeclared tube is removed when it is empty and unused.",
    ),
    "internal": ProblemKind(
        500, "Internal error", "The traceback is in the node's log. Please report it."
    ),
    "too-many-streams": ProblemKind(
        503, "Too many event streams on this node", "Use another node."
    ),
    "not-ready": ProblemKind(503, "The node is starting", "Try again, or use another node."),
    "stopping": ProblemKind(
        503, "The node is stopping", "The request may still take effect. Use another node."
    ),
    "draining": ProblemKind(503, "The node is draining and rejects new jobs", "Use another node."),
    "overloaded": ProblemKind(
        503,
        "The cluster cannot accept more jobs now",
        "The cluster is low on memory or disk space. No jobs were created, unless an earlier "
        "request had the same key. Try again later.",
    ),
    "not-committed": ProblemKind(
        503,
        "The request was not committed in time",
        "Nothing was changed. Try again.",
    ),
    "outcome-unknown": ProblemKind(
        503,
        "The outcome is unknown",
        "The request may still take effect. A put with an idempotency key is safe to retry.",
    ),
}


class Problem(msgspec.Struct):
    """A problem document. `success` is always false."""

    type: str
    title: str
    status: int
    detail: str
    success: bool


def find_topic_status(parts: Sequence[str], name: str) -> int | None:
    """Return the status of a problem at the path `parts`, if the topics API defines its format."""
    return _TOPIC_STATUSES.get(PROBLEMS[name].status) if parts[0] in TOPIC_PATHS else None


def encode(
    parts: Sequence[str], name: str, detail: str, headers: Mapping[str, str]
) -> tuple[int, bytes, str, Mapping[str, str]]:
    """Return the status, body, media type and headers of an error at the path `parts`."""
    kind = PROBLEMS[name]
    if status := find_topic_status(parts, name):
        # The API allows no other fields in the body. The reason can contain client input.
        reason = ascii((detail or kind.title)[:_REASON_CHARACTERS])[1:-1]
        headers = {**headers, "X-Raftd-Error": reason}
        return status, b'{"success":false}\n', "application/json", headers
    problem = Problem(f"{PATH}#{name}", kind.title, kind.status, detail or kind.advice, False)
    return kind.status, msgspec.json.encode(problem) + b"\n", CONTENT_TYPE, headers
