"""Every shell example of the documents runs, or is skipped with a reason."""

import re
import shlex
import shutil
import subprocess

import click
import pytest

from raftd.cli.main import main
from tests.documents.shell import ISOLATED, Example, Step, find_examples, run_examples
from tests.documents.steps import STEPS
from tests.support.paths import ROOT
from tools.generate_reference import WRITTEN_PAGES

TEXTS = {
    str(path.relative_to(ROOT)): path.read_text()
    for path in sorted([*ROOT.glob("*.md"), *WRITTEN_PAGES])
}


def find_key(page: str, example: Example) -> str:
    keys = (key for key in STEPS.get(page, ()) if example.command.startswith(key))
    return max(keys, key=len, default="")


def list_steps(page: str, *, skipped: bool) -> list[tuple[Example, Step]]:
    steps = (
        (example, STEPS.get(page, {}).get(find_key(page, example), Step()))
        for example in find_examples(TEXTS[page])
    )
    return [(example, step) for example, step in steps if bool(step.skip) == skipped]


def find_unknown_words(arguments: list[str]) -> list[str]:
    """Return the subcommands and options of a `raftd` command line that do not exist."""
    command = main
    while isinstance(command, click.Group) and arguments and arguments[0][0].islower():
        if arguments[0] not in command.commands:
            return arguments[:1]
        command, arguments = command.commands[arguments[0]], arguments[1:]
    known = {"--help", *(name for option in command.params for name in option.opts)}
    return [word for word in arguments if word.startswith("--") and word.split("=")[0] not in known]


@pytest.mark.load
@pytest.mark.parametrize("page", [page for page in TEXTS if list_steps(page, skipped=False)])
def test_examples_run_in_order(page, tmp_path):
    programs = ["unshare", "ip", "curl", "openssl"]
    if page == "docs/operating/moving.md":
        programs.append("beanstalkd")
    if "$ telnet" in TEXTS[page]:
        programs.append("telnet")
    if page == "docs/applications/tasks.md":
        pytest.importorskip("fastapi", reason="requires pip install '.[example]'")
    if missing := [name for name in programs if not shutil.which(name)]:
        pytest.skip(f"needs {', '.join(missing)}")
    if subprocess.run([*ISOLATED, "true"], capture_output=True).returncode:
        pytest.skip("needs permission to create user and network namespaces")
    run_examples(list_steps(page, skipped=False), tmp_path)


SKIPPED = [(page, *pair) for page in TEXTS for pair in list_steps(page, skipped=True)]


@pytest.mark.load
@pytest.mark.parametrize("reason", sorted({step.skip for _, _, step in SKIPPED}))
def test_examples_that_cannot_run_have_valid_syntax(reason):
    skipped = [(page, example) for page, example, step in SKIPPED if step.skip == reason]
    for _, example in skipped:
        subprocess.run(["bash", "-n", "-c", example.command], check=True)
    pages = ", ".join(sorted({page for page, _ in skipped}))
    pytest.skip(f"{len(skipped)} not run in {pages}: {reason}")


def test_reasons_refer_to_tests_that_exist():
    for _, _, step in SKIPPED:
        for path in re.findall(r"(?:tests|\.ci)/[\w/.]+", step.skip):
            assert (ROOT / path).exists(), step.skip


def test_each_step_belongs_to_an_example():
    for page, steps in STEPS.items():
        used = {find_key(page, example) for example in find_examples(TEXTS[page])}
        assert set(steps) <= used, page


@pytest.mark.parametrize("page", TEXTS)
def test_commands_and_options_exist(page):
    """This includes the examples that do not run, and commands in sentences and tables."""
    lines = [example.command for example in find_examples(TEXTS[page])]
    lines += re.findall(r"`(raftd\s[^`]+)`", TEXTS[page])
    for line in lines:
        for arguments in re.findall(r"(?:^|(?:--|&&|\|) )raftd\s([^|&]*(?:'[^']*')?)", line):
            words = re.sub(r"'[^']*'?|\"[^\"]*\"?", "QUOTED", arguments)
            assert not find_unknown_words(shlex.split(words, comments=True)), line


@pytest.mark.parametrize("page", TEXTS)
def test_kicks_of_a_tube_have_a_count(page):
    """By default, the command kicks only the first job, which may not be the reader's."""
    kicks = re.findall(r"raftd kick \w[^`\n]*", TEXTS[page])
    assert [kick for kick in kicks if "--all" not in kick and "--count" not in kick] == []


def test_output_is_compared():
    (example,) = find_examples("```console\n$ echo \\\n  x\nid: 1, …\n```\n")
    assert example.command == "echo \\\n  x"
    assert example.matches("id: 1, more")
    assert not example.matches("id: 7, more")
