"""The figures of a tube, as a node reports them to clients."""

from msgspec import Struct


class Figures(Struct, frozen=True, gc=False):
    """The activity of a tube in a period, of which a node has observed `seconds`.

    `added`, `removed`: jobs that entered and left the tube. `completed`, `failed`: attempts.
    `died`: jobs that were declared dead or buried. `failed_share`: the fraction of attempts that
    failed. The other fields are the median and the 95th percentile of the time from ready to
    reserved (`wait`) and from the start of an attempt to its end (`run`), if there is any.
    """

    seconds: int = 0
    added: int = 0
    removed: int = 0
    completed: int = 0
    failed: int = 0
    died: int = 0
    failed_share: float | None = None
    wait_p50_s: float | None = None
    wait_p95_s: float | None = None
    run_p50_s: float | None = None
    run_p95_s: float | None = None
