"""The instructions in the security guide and its reference."""

import re

from tests.support.paths import ROOT

PAGES = ("docs/operating/security.md", "docs/reference/access.md")
GUIDE = "".join((ROOT / page).read_text() for page in PAGES)
#: A block of commands, a command with its output or in a sentence, or an instruction to copy files.
INSTRUCTION = re.compile(
    r"```sh\n(?P<block>.*?)```|```console\s+\$ (?P<shown>[^\n]+)[^$]*?```"
    r"|`(?P<command>raftd [^`]+)`"
    r"|Copy (?P<files>`.*?)\s+to\s+(?P<target>node N|all nodes|each client|the client)",
    re.DOTALL,
)


def find_steps(title):
    """Return the numbered steps of a section."""
    section = GUIDE.split(f"\n## {title}\n")[1].split("\n## ")[0]
    return re.findall(r"(?m)^\d\. (.*\n(?:(?:   .*)?\n)*)", section)


def find_task(task):
    return re.search(rf"(?m)^\| {task}[^|]*\| (.*) \|$", GUIDE)[1]


def fill_in(text, name):
    return re.sub(r"\b(N|NAME)\b", str(name), text)


def find_commands_for_new_keys():
    """Return the commands that precede and follow step 2 of "Replace the authority"."""
    return re.search(r"To get new keys[^`]*`(.*?)`[^`]*files\s+with\s+`(.*?)`", GUIDE).groups()
