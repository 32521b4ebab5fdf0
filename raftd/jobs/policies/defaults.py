"""A tube's default priority and time to run.

Listeners apply the defaults before they submit a put, so the log contains the final values. A
schedule applies them at each occurrence.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftd.jobs.state import Queue
from raftd.schema.operations import NewJob


def apply_defaults(
    queue: Queue, name: str, job: NewJob, takes_pri: bool, takes_ttr: bool
) -> NewJob:
    """Return `job` with the selected defaults of the tube `name`, where its policy has them."""
    tube = queue.policies.tubes.get(name)
    if tube is None or tube.policy is None:
        return job
    if takes_pri and tube.policy.default_pri is not None:
        job = replace(job, pri=tube.policy.default_pri)
    if takes_ttr and tube.policy.default_ttr_ms:
        job = replace(job, ttr_ms=tube.policy.default_ttr_ms)
    return job
