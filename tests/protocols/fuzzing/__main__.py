"""Test all decoders with randomly changed input.

`python -m tests.protocols.fuzzing --inputs 1000000 --seed 1` checks that each decoder processes its
input within a second and behaves as described in `targets.py`. All of them together may use only as
much additional memory as the largest frame.
"""

import argparse
import resource
import signal
import sys
import time
from collections import Counter
from random import Random
from types import FrameType

from raftd.common.limits import MAX_FRAME_BYTES
from tests.protocols.fuzzing.mutate import load_corpus, mutate
from tests.protocols.fuzzing.targets import TARGETS, use_corpus

#: Maximum processor time for an input, in seconds.
_MAX_CPU_S = 1.0
_SHOWN_CHARACTERS = 400


def _time_out(number: int, frame: FrameType | None) -> None:
    raise TimeoutError(f"a decoder has taken over {_MAX_CPU_S:g} s of processor time")


def peak_bytes() -> int:
    """Return the maximum memory use of this process so far."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10


def run(inputs: int, seed: int) -> Counter[str]:
    """Return the number of inputs for each decoder, and of those that it accepted.

    Raises AssertionError with the input if a decoder fails.
    """
    corpus = load_corpus()
    use_corpus(corpus)
    random = Random(seed)
    names = [name for name, (_, _, share) in TARGETS.items() for _ in range(share)]
    counts: Counter[str] = Counter()
    for name, (decode, part, _) in TARGETS.items():
        accepted = [decode(data, random) for data in corpus[part]]
        assert all(accepted) or name in ("frames", "snapshot pieces"), (
            f"{name}: {accepted.count(False)} examples of the corpus were rejected"
        )
    before = peak_bytes()
    signal.signal(signal.SIGVTALRM, _time_out)
    try:
        for _ in range(inputs):
            name = random.choice(names)
            decode, part, _ = TARGETS[name]
            examples = corpus[part]
            data = mutate(random.choice(examples), examples, random)
            signal.setitimer(signal.ITIMER_VIRTUAL, _MAX_CPU_S)
            try:
                counts[f"{name}, accepted"] += decode(data, random)
            except Exception as error:  # every other exception is a bug
                raise AssertionError(
                    f"{name}: {type(error).__name__}: {error}, for {data.hex()}"
                ) from error
            counts[name] += 1
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    assert peak_bytes() - before <= MAX_FRAME_BYTES, (
        f"{peak_bytes() - before:,} additional bytes of memory"
    )
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description="Test all decoders with random input.")
    parser.add_argument("--inputs", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    started = time.monotonic()
    try:
        counts = run(options.inputs, options.seed)
    except AssertionError as error:
        sys.exit(str(error)[: _SHOWN_CHARACTERS * 10])
    for name in TARGETS:
        print(f"{name:20}{counts[name]:>10,} inputs, {counts[f'{name}, accepted']:>10,} accepted")
    print(
        f"seed {options.seed}: no exception, timeout or excessive memory use; "
        f"{time.monotonic() - started:.0f} s"
    )


if __name__ == "__main__":
    main()
