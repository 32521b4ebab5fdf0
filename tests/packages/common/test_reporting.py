"""Numbers in messages."""

import re

from raftd.client.verdicts import Snooze
from tests.support.paths import ROOT

#: The format `g` for a number of seconds other than a constant.
GENERAL_FORMAT = re.compile(r"\{[a-z][^{}]*:g\} s\b")


def test_long_duration_has_no_exponent():
    assert str(Snooze(30 * 86_400)) == "retry in 2592000 s"


def test_no_message_formats_a_variable_duration_with_g():
    files = set((ROOT / "raftd").rglob("*.py")) - set((ROOT / "raftd/lab").rglob("*.py"))
    assert [file for file in files if GENERAL_FORMAT.search(file.read_text())] == []
