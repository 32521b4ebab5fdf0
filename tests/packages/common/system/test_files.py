"""Files without a name."""

import os
import sys
import tempfile
from pathlib import Path

import pytest

from raftd.common.system.files import create_unnamed, provide_path


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has files in memory")
def test_unnamed_files_need_no_writable_directory(monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with provide_path(b"key") as path:
        assert Path(path).read_bytes() == b"key"
    with open(create_unnamed("test"), "wb") as file:
        assert not os.get_inheritable(file.fileno())
