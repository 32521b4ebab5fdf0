"""The files and the long description of the package. Its other metadata is in pyproject.toml."""

import re
from pathlib import Path

from setuptools import find_packages, setup

#: The packages whose files are outside the directory `raftd`.
mapped_packages = {"raftd.conf": "conf", "raftd.docs": "docs", "twisted.plugins": "twisted_plugins"}


def remove_relative_links(markdown: str) -> str:
    """Replace each relative link with its text, and remove each image with a relative path.

    A package index cannot resolve them, and the project has no public address to use instead.
    """
    target = r"\((?!\w+:)[^)]*\)"
    # A colon that introduces an image becomes a period.
    markdown = re.sub(rf"(:?)\n\n!\[[^]]*\]{target}", lambda m: "." if m[1] else "", markdown)
    # Code is matched first and kept, because a call such as `f[0](x)` looks like a link.
    return re.sub(rf"(?s)(`+).*?\1|\[([^]]*)\]{target}", lambda m: m[2] or m[0], markdown)


readme = Path(__file__).with_name("README.md").read_text(encoding="utf-8")

setup(
    long_description=remove_relative_links(readme),
    long_description_content_type="text/markdown",
    packages=[*find_packages(include=["raftd", "raftd.*"]), *mapped_packages],
    package_dir=mapped_packages,
    package_data={
        "raftd": ["py.typed"],
        "raftd.lab.bench": ["layers.json"],
        # Other subdirectories can hold the data and private keys of the examples.
        "raftd.conf": [
            *("*.yaml", "*.cfg", "kubernetes/*.*", "monitoring/*.*", "systemd/*.*"),
            *("helm/*.*", "helm/files/*.*", "helm/templates/*.*"),
        ],
        "raftd.docs": ["*.md", "*/*.md", "fastapi/*.py", "fastapi/*.sql", "fastapi/*.txt"],
        "raftd.server.web": ["page/*"],
    },
    # With a [project] table, setuptools would also install the files that MANIFEST.in lists.
    include_package_data=False,
    # Without strict mode, an editable install silently omits the plugin.
    options={"editable_wheel": {"mode": "strict"}},
)
