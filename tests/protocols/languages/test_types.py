"""The OpenAPI document gives code generators the right types."""

import json
import os
import shutil
import subprocess

import pytest

from tests.clusters.harness import ProcessCluster
from tests.packages.server.web.harness import create_listener
from tests.protocols.languages.harness import HERE, find_commands, require

pytestmark = pytest.mark.extended


def test_fields_with_defaults_are_required_only_where_they_are_always_present():
    document = create_listener()[1].request("GET", "/v1/openapi.json")[1]
    schemas = document["components"]["schemas"]
    assert '"default":' not in json.dumps(document)
    assert schemas["Reserve"]["properties"]["count"]["description"].endswith("Default: `1`.")
    assert schemas["Figures"]["required"] == list(schemas["Figures"]["properties"])
    assert schemas["Stored"]["required"] == ["ids"]
    assert schemas["Backoff"]["required"] == ["initial_s"]
    assert schemas["BackoffReply"]["required"] == ["initial_s", "factor", "max_s"]


@pytest.mark.load
def test_worker_and_requests_match_the_generated_types(tmp_path):
    require("curl", "npx")
    if not (HERE / "node_modules").exists():
        pytest.skip("needs npm ci --prefix tests/protocols/languages")
    (tmp_path / "node_modules").symlink_to(HERE / "node_modules")
    shutil.copy(HERE / "worker.mjs", tmp_path)
    shutil.copy(HERE / "requests.ts", tmp_path)

    def run(command):
        environment = os.environ | {"no_proxy": "*", "npm_config_offline": "true"}
        result = subprocess.run(
            command, shell=True, cwd=tmp_path, env=environment, capture_output=True, timeout=120
        )
        assert result.returncode == 0, (result.stdout + result.stderr).decode()

    download, generate = find_commands("curl", "npx")
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        run(download.replace("11303", str(cluster.addresses[1]["http"])))
    run(generate)
    options = "--noEmit --strict --checkJs --skipLibCheck --lib es2022 --module nodenext"
    run(f"npx tsc {options} worker.mjs requests.ts")
