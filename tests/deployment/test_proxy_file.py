"""The edit of `conf/haproxy.cfg` that the manual describes."""

import re
import subprocess

import pytest

from tests.protocols.languages.harness import require
from tests.support.paths import ROOT


@pytest.mark.extended
def test_proxy_for_workers_needs_no_certificate(tmp_path):
    require("haproxy")
    text = (ROOT / "conf/haproxy.cfg").read_text()
    text = re.sub(r"(?m)^listen (beanstalkd|http)\n( .*\n)*|^ +(user|group) haproxy\n", "", text)
    text = re.sub(r"(setenv NODE_\d) \w+", r"\1 127.0.0.1", text)
    (path := tmp_path / "haproxy.cfg").write_text(text.replace("/etc/haproxy", str(tmp_path)))
    subprocess.run(["haproxy", "-c", "-f", path], check=True)
