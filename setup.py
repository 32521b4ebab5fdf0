"""The files of the package. Its metadata is in pyproject.toml."""

from setuptools import find_packages, setup

#: The packages whose files are outside the directory `raftd`.
mapped_packages = {"raftd.conf": "conf", "raftd.docs": "docs", "twisted.plugins": "twisted_plugins"}

setup(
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
