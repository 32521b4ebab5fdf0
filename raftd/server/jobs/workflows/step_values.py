"""The values of a job's steps by name, for clients that read them.

The checkpoint `keep:NAME` marks a step whose last value stays with the job's result.
"""

from raftd.protocol.schema import checkpoint_names as names
from raftd.protocol.schema.checkpoint_names import KEEP, STEP
from raftd.server.jobs.policies.retained_results import KeptSteps
from raftd.server.jobs.workflows.journals import Journal


def list_values(journal: Journal | None, name: str) -> list[tuple[bytes, bytes]]:
    """Return the values of the step `name` with their traits, in their stored order."""
    stored = journal.checkpoints.items() if journal is not None else ()
    return [
        (value.body, value.traits)
        for text, value in stored
        if (parts := text.partition(":"))[2] == name and parts[0].partition("#")[0] == STEP[:-1]
    ]


def find_kept(journal: Journal | None) -> KeptSteps:
    """Return the number of values and the last value of each step that is kept."""
    kept: KeptSteps = {}
    if journal is None or not any(text.startswith(KEEP) for text in journal.checkpoints):
        return kept
    for text, value in journal.checkpoints.items():
        prefix, name, _, _ = names.parse(text)
        if prefix == STEP and KEEP + name in journal.checkpoints:
            kept[name] = kept.get(name, (0,))[0] + 1, value.body, value.traits
    return kept
