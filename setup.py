"""Package definition. Tool settings are in pyproject.toml."""

import re
from pathlib import Path

from setuptools import find_packages, setup

here = Path(__file__).parent
version = re.search(r'__version__ = "([^"]+)"', (here / "raftd/__init__.py").read_text())[1]

#: The extras for task frameworks. `.ci/run oldest` tests their lower bounds and that of Twisted.
frameworks = {
    "celery": ["celery>=5.3", "kombu>=5.3"],
    "django": ["Django>=5.2", "django-tasks>=0.12"],
    "dramatiq": ["dramatiq>=1.14"],
    "taskiq": ["taskiq>=0.12.5"],
}

#: The packages whose files are outside the directory `raftd`.
mapped_packages = {"raftd.conf": "conf", "raftd.docs": "docs", "twisted.plugins": "twisted_plugins"}

setup(
    name="raftd",
    version=version,
    description="A replicated job queue that is compatible with beanstalkd",
    long_description=(here / "README.md").read_text(encoding="utf-8"),
    long_description_content_type="text/markdown",
    license="MIT",
    keywords=["job queue", "task queue", "raft", "beanstalkd"],
    classifiers=[
        "Development Status :: 4 - Beta",
        "Framework :: AsyncIO",
        "Framework :: Django",
        "Framework :: Twisted",
        "Intended Audience :: Developers",
        "Intended Audience :: System Administrators",
        "Operating System :: MacOS",  # for development, and tested only by simulation
        "Operating System :: POSIX :: Linux",
        "Programming Language :: Python :: 3 :: Only",
        "Programming Language :: Python :: 3.11",
        "Programming Language :: Python :: 3.12",
        "Programming Language :: Python :: 3.13",
        "Programming Language :: Python :: 3.14",
        "Topic :: System :: Distributed Computing",
        "Typing :: Typed",
    ],
    python_requires=">=3.11",
    packages=[*find_packages(include=["raftd", "raftd.*"]), *mapped_packages],
    package_data={
        "raftd": ["py.typed"],
        "raftd.lab.bench": ["layers.json"],
        # Other subdirectories can hold the data and private keys of the examples.
        "raftd.conf": [
            *("*.yaml", "*.cfg", "kubernetes/*.*", "monitoring/*.*", "systemd/*.*"),
            *("helm/*.*", "helm/files/*.*", "helm/templates/*.*"),
        ],
        "raftd.docs": ["*.md", "reference/*.md", "moved.yaml"],
        "raftd.web": ["page/*"],
    },
    package_dir=mapped_packages,
    # Without strict mode, an editable install silently omits the plugin.
    options={"editable_wheel": {"mode": "strict"}},
    install_requires=[
        # Earlier versions can answer pipelined HTTP requests out of order (CVE-2024-41671).
        "Twisted[tls]>=24.7",
        "msgspec>=0.19",
        "PyYAML>=6",
        "click>=8.1",
        "rich>=13.7",
        "prompt_toolkit>=3.0.47",
        "prometheus_client>=0.21",
        "cronsim>=2.6",
        "tzdata",
    ],
    entry_points={
        "console_scripts": ["raftd = raftd.cli.main:main"],
        "celery.result_backends": [
            f"{scheme} = raftd.celery.backend:RaftdBackend" for scheme in ("raftd", "raftds")
        ],
        "kombu.serializers": ["raftd = raftd.client.brokers.kombu_plugin:SERIALIZER"],
        # With the module's name, a project can also list the plugin in `pytest_plugins`.
        "pytest11": ["raftd.testing = raftd.testing"],
    },
    extras_require={
        "plot": ["matplotlib>=3.9"],
        "browser": ["playwright>=1.49", "axe-playwright-python>=0.1.4"],
        **frameworks,
        "otel": ["opentelemetry-api>=1.30"],
        "api": ["schemathesis>=4.32"],
        "docs": ["sphinx>=8", "myst-parser>=4", "furo>=2024.8"],
        "test": [
            "pytest>=8",
            "greenstalk>=2.1",
            "eventlet>=0.36",
            "gevent>=24.2",
            "gunicorn>=25.1",
            "redis>=5",
            *(requirement for extra in frameworks.values() for requirement in extra),
            "opentelemetry-sdk>=1.30",
            "pytest-twisted>=1.14",
            "pytest-xdist>=3.6",
            "pytest-cov>=6",
            "hypothesis>=6.100",
            "mypy>=1.11",
            "ruff>=0.6",
        ],
    },
)
