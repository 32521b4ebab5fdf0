"""Run each case for the client of each language, on three nodes with TLS and a user."""

import shutil
from contextlib import ExitStack

import pytest

from tests.protocols.conformance.cases import CASES
from tests.protocols.conformance.harness import PYTHON, CaseRunner, ClientCommands, list_selected
from tests.support.paths import ROOT

pytestmark = pytest.mark.load

#: For each language, the commands of its producer and worker, and optionally its caller and pool.
COMMANDS = {
    "python": PYTHON,
    "node": (
        "node {programs}/program.mjs put {tube} {count}",
        "node {programs}/program.mjs work {tube}",
        "node {programs}/program.mjs call {tube}",
        "node {programs}/program.mjs pool {tube} {concurrency}",
    ),
}


def is_missing(language):
    return language == "node" and not (
        shutil.which("node") and (ROOT / "clients/node/dist").exists()
    )


def find_run(name, language):
    return CASES[name], ClientCommands(*COMMANDS[language])


@pytest.fixture(scope="module")
def runner(request, tmp_path_factory):
    runs = [find_run(**each) for each in list_selected(request) if not is_missing(each["language"])]
    with ExitStack() as stack:
        yield CaseRunner(tmp_path_factory.mktemp("conformance"), stack, runs)


@pytest.mark.parametrize("language", COMMANDS)
@pytest.mark.parametrize("name", CASES)
def test_client_passes(runner, name, language):
    if is_missing(language):
        pytest.skip("needs node, and `npm ci && npm run build` in clients/node")
    runner.finish(*find_run(name, language))
