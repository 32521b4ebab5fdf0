"""The modules of raftd and their syntax trees."""

import ast
from functools import cache
from pathlib import Path

from tests.support.paths import ROOT


def get_module_name(path: Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


MODULES = {get_module_name(path): path for path in sorted((ROOT / "raftd").rglob("*.py"))}


@cache
def parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


@cache
def list_nodes(path: Path) -> list[ast.AST]:
    return list(ast.walk(parse(path)))
