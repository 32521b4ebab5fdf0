"""`raftd example`, and the use of its files in the guides."""

import re

import pytest
from click.testing import CliRunner

from raftd.cli import example
from raftd.cli.docs import find_pages
from tests.documents.shell import find_examples
from tests.support.paths import ROOT


def run(*arguments):
    return CliRunner().invoke(example.example, arguments)


def test_file_is_printed_unchanged():
    assert run("systemd/raftd.yaml").stdout == (ROOT / "conf/systemd/raftd.yaml").read_text()


@pytest.mark.parametrize("name", ["missing", "../setup.py"])
def test_unknown_name_is_rejected(name):
    result = run(name)
    assert result.exit_code == 2
    assert "available: " in result.output


def test_directory_is_saved_only_to_an_empty_place(tmp_path):
    assert "use --out" in run("systemd").output
    assert "--out requires one of fastapi, helm, " in run("..", "--out", f"{tmp_path}/up").output
    assert run("helm/", "--out", f"{tmp_path}/chart").exit_code == 0
    saved, source = (
        {path.relative_to(top): path.read_bytes() for path in top.rglob("*.*")}
        for top in (tmp_path / "chart", ROOT / "conf/helm")
    )
    assert saved == source
    assert "is not empty" in str(run("helm", "--out", f"{tmp_path}/chart").exception)


def test_keys_and_data_in_a_checkout_are_not_listed(tmp_path, monkeypatch):
    for name in ("secure.yaml", "tls/ca.key", "kubernetes/tls/ca.key", "secure-data/1/vote"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    monkeypatch.setattr(example, "find_shipped_directory", lambda name: tmp_path)
    assert run().stdout == "secure.yaml\n"


def test_guides_need_only_the_installed_files():
    names = run().stdout.split()
    for page, path in find_pages().items():
        text = path.read_text()
        commands = "\n".join(each.command for each in find_examples(text))
        assert not re.findall(r"\s(?:conf|docs)/\S+", commands), page
        assert set(re.findall(r"raftd example ([\w/-]+\.\w+)", text)) <= set(names), page
