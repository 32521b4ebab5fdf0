"""mypy and pyright check the programs of users, in strict mode."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.load

PROGRAM = Path(__file__).with_name("typed_program.py")
COMMANDS = {
    "mypy": ["--strict", "--config-file=", "--follow-imports=silent", "."],
    "pyright": ["--pythonpath", sys.executable],
}


@pytest.mark.parametrize("checker", COMMANDS)
def test_checker_reports_exactly_the_mistakes(checker, tmp_path):
    for module in checker, "fastapi":
        pytest.importorskip(module, reason="requires pip install '.[example]'")
    if checker == "pyright" and not shutil.which("node"):
        pytest.skip("needs node")
    for path in PROGRAM, *ROOT.glob("docs/fastapi/*.py"):
        shutil.copy(path, tmp_path)
    settings = {"typeCheckingMode": "strict", "extraPaths": [str(ROOT)]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    command = ["env", "PYRIGHT_PYTHON_IGNORE_WARNINGS=1", sys.executable, "-m", checker]
    run = subprocess.run(command + COMMANDS[checker], cwd=tmp_path, capture_output=True, text=True)
    reported = set(re.findall(r"(\w+\.py):(\d+)(?::|:\d+ -) error", run.stdout))
    lines = enumerate(PROGRAM.read_text().splitlines(), 1)
    expected = {(PROGRAM.name, str(number)) for number, line in lines if line.endswith("# wrong")}
    assert reported == expected, run.stdout + run.stderr
