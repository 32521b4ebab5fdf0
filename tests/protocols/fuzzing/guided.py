"""Test one decoder with input that atheris chooses by code coverage.

The arguments are the name of the decoder and options of libFuzzer, for example
`python -m tests.protocols.fuzzing.guided "client requests" -runs=1000000`. atheris has wheels for
some versions of Python only.
"""

import sys
from random import Random
from tempfile import TemporaryDirectory

import atheris

with atheris.instrument_imports(
    include=["raftd.protocol.wire", "raftd.server.storage", "raftd.server.jobs"]
):
    from tests.protocols.fuzzing.mutate import load_corpus
    from tests.protocols.fuzzing.targets import TARGETS, use_corpus


def main() -> None:
    decode, part, _ = TARGETS[sys.argv.pop(1)]
    corpus = load_corpus()
    use_corpus(corpus)
    random = Random(1)
    with TemporaryDirectory() as directory:
        for number, data in enumerate(corpus[part]):
            with open(f"{directory}/{number}", "wb") as file:
                file.write(data)
        atheris.Setup(
            [*sys.argv, "-max_len=20000", directory], lambda data: decode(data, random) and None
        )
        atheris.Fuzz()


if __name__ == "__main__":
    main()
