"""Find the shell examples of a document, and run them in order in an isolated shell."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.paths import ROOT

#: Private namespaces: the examples have their own ports and host names, cannot reach any other
#: host, and leave no process behind.
ISOLATED = ["unshare", "--map-root-user", "--net", "--uts", "--pid", "--mount-proc", "--kill-child"]
_BLOCK = re.compile(r"^( *)```(\w*)\n(?s:(.*?))^\1```|(?<=\n\n)((?:    .*\n)+)", re.MULTILINE)
#: The beginning of a block that has no language but contains commands.
_PROGRAM = re.compile(r"\$ |(raftd|pip|python3?|pytest|ruff|git|curl|twistd|\.ci/run)\s")
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d(?:T[\d:.]+Z| [\d:]+\+00:00)")


@dataclass
class Example:
    """A command, and the output that the document shows, in which `…` stands for any text."""

    command: str
    output: str = ""

    def matches(self, output: str) -> bool:
        """Return whether the output is as shown, apart from whitespace and timestamps."""
        parts = "".join(_TIMESTAMP.sub("…", self.output or "…").split()).split("…")
        return re.fullmatch(".*".join(map(re.escape, parts)), "".join(output.split())) is not None


@dataclass(frozen=True)
class Step:
    """The preparation of an example, which the document describes in prose."""

    #: Shell commands that run before and after the example.
    before: str = ""
    after: str = ""
    #: The values of placeholders, such as FILE.
    replace: Mapping[str, str] = field(default_factory=dict)
    #: For a command that runs until it is stopped: a condition that shows that it works.
    until: str = ""
    #: Whether the example's output includes lines that the user types.
    is_dialogue: bool = False
    #: The reason why the example does not run.
    skip: str = ""


def _is_complete(command: str) -> bool:
    try:
        shlex.split(command, comments=True)
    except ValueError:  # an open quotation, or a backslash at the end
        return False
    return not command.endswith("|")


def find_examples(text: str) -> Iterator[Example]:
    for _, language, fenced, indented in _BLOCK.findall(text):
        block = textwrap.dedent(fenced or indented)
        if language not in ("sh", "console") and (language or not _PROGRAM.match(block)):
            continue
        has_prompts = block.startswith("$ ")
        examples: list[Example] = []
        for line in filter(None, block.splitlines()):
            if examples and not _is_complete(examples[-1].command):
                examples[-1].command += f"\n{line}"
            elif has_prompts and not line.startswith("$ "):
                examples[-1].output += f"{line}\n"
            else:
                examples.append(Example(line.removeprefix("$ ")))
        yield from examples


def make_user_environment() -> dict[str, str]:
    """Return an environment without settings of raftd, in which Python writes whole lines at once.

    With PYTHONUNBUFFERED, a line of a worker's log could appear between the words of a `print`.
    """
    environment = {name: value for name, value in os.environ.items() if "RAFTD_" not in name}
    environment.pop("PYTHONUNBUFFERED", None)
    paths = environment.get("PYTHONPATH"), str(Path(__file__).parent / "line_buffering")
    return environment | {"PYTHONPATH": os.pathsep.join(filter(None, paths))}


def run_examples(steps: list[tuple[Example, Step]], directory: Path) -> None:
    """Run the examples in one shell, and check their exit statuses and their output."""
    outputs, start = directory / "outputs", directory / "start"  # a user of a wheel has no checkout
    outputs.mkdir()
    start.mkdir()
    shutil.copy(ROOT / "README.md", start)
    script = [(Path(__file__).parent / "prelude.sh").read_text()]
    for number, (example, step) in enumerate(steps):
        command = example.command
        for placeholder, value in step.replace.items():
            assert placeholder in command
            command = command.replace(placeholder, value)
        if step.is_dialogue:
            command = f"python -m tests.documents.dialogue {shlex.quote(example.output)} {command}"
        script += [step.before, f"echo {shlex.quote(f'$ {command}')}", f"OUTPUT={outputs}/{number}"]
        if step.until:
            script += [f"{{ exec {command}\n}} >$OUTPUT 2>&1 &", "PID=$!", f"retry {step.until}"]
        else:
            script.append(f"{{ {command}\n}} >$OUTPUT 2>&1; check $?")
        script.append(step.after)
    result = subprocess.run(
        [*ISOLATED, "bash", "-c", "\n".join(script)],
        cwd=start,
        env=make_user_environment()
        | {
            "HOME": str(directory),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin",
            "no_proxy": "*",
        },
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=150,
    )
    assert result.returncode == 0, result.stdout
    for number, (example, _) in enumerate(steps):
        output = (outputs / str(number)).read_text()
        assert example.matches(output), f"$ {example.command}\n{output}"
