"""The Helm chart, without a cluster. tests/deployment/kubernetes installs it."""

import json
import re
import shutil
from copy import deepcopy
from itertools import combinations

import pytest
import yaml
from click.testing import CliRunner

import raftd
from raftd.cli.main import main
from raftd.cli.security.roles import ROLES
from raftd.cli.security.user_file import read_users
from raftd.common.limits import LIMITS
from raftd.protocol.wire.policy_document import parse_document, to_policy
from raftd.server.config import Config, check
from raftd.server.listeners.runtime.available_memory import scale_buffers
from raftd.server.pki.uris import node_uri, user_uri
from tests.support.alerts import assert_alerts
from tests.support.paths import ROOT
from tools.generate_chart_files import CHART, generate_base, generate_schema, helm

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not shutil.which("helm"), reason="Helm is not installed"),
]

EVERYTHING = {
    "users": [{"name": "shop", "role": "celery", "quota": {"bytes_per_s": 10_000_000}}],
    "policies": {"mail": {"max_attempts": 5}},
    "config": {"max_job_size": 2_000_000},
    "httpNames": ["queue.example.com"],
    "tls": {"certManager": True},
    "backup": {"enabled": True, "claim": "backups"},
    "podMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    "networkPolicy": {"enabled": True},
    "antiAffinity": "preferred",
    "podLabels": {"team": "a"},
    "podAnnotations": {"owner": "a"},
    "tolerations": [{"operator": "Exists"}],
    "runAs": 1_000_650_000,
    "prune": "applied",
    "ipv6": True,
}


def render(*options, chart=CHART, **values):
    """Return the resources of the release `jobs` by kind and name."""
    result = helm("template", "jobs", chart, "--namespace", "123", *options, values=values)
    assert result.returncode == 0, result.stderr
    resources = filter(None, yaml.safe_load_all(result.stdout))
    return {(each["kind"], each["metadata"]["name"]): each for each in resources}


def read_config(resources):
    pod = resources["StatefulSet", "jobs-raftd"]["spec"]["template"]
    return check(yaml.safe_load(pod["metadata"]["annotations"]["raftd/config"]))


def find_pods(value):
    """Yield each pod and template of a pod."""
    if "containers" in value.get("spec", {}):
        yield value
    for part in value.values():
        yield from find_pods(part) if isinstance(part, dict) else ()


@pytest.fixture(scope="module")
def everything():
    return render(**EVERYTHING)


@pytest.mark.parametrize("values", [{}, EVERYTHING])
def test_saved_chart_passes_the_linter(tmp_path, values):
    assert CliRunner().invoke(main, ["example", "helm", "--out", f"{tmp_path}"]).exit_code == 0
    result = helm("lint", "--strict", tmp_path, values=values)
    assert result.returncode == 0, result.stdout


def test_base_is_generated_from_the_chart():
    for name, text in generate_base().items():
        found = (ROOT / "conf/kubernetes" / name).read_text()
        assert found == text, "run `python -m tools.generate_chart_files`"


def test_chart_and_base_have_the_version_of_raftd():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    (image,) = yaml.safe_load((ROOT / "conf/kubernetes/kustomization.yaml").read_text())["images"]
    assert chart["version"] == chart["appVersion"] == image["newTag"] == raftd.__version__
    assert f"/raftd:{raftd.__version__}\n" in (ROOT / "docs/operating/kubernetes.md").read_text()


def test_schema_has_the_roles_policies_and_settings_of_raftd(everything):
    text = (CHART / "values.schema.json").read_text()
    assert text == generate_schema(), "run `python -m tools.generate_chart_files`"
    schema = json.loads(text)
    settings = schema["properties"]["config"]
    text = everything["ConfigMap", "jobs-raftd-setup"]["data"]["raftd.yaml"]
    others = {*yaml.safe_load(text), "insecure"}
    assert {*settings["propertyNames"]["enum"], *others} == set(Config.__struct_fields__)
    assert schema["definitions"]["role"]["enum"] == list(ROLES)


def test_schema_rejects_the_same_policies_as_raftd():
    values = {
        "backoff": ["fast", [], [0, 1.5], [-1], {"initial_s": 1}, {"factor": 2}],
        "dead_letter": ["dead", "-dead", "dead\n", True],
        "ttl_s": [0, 0.5, "5"],
        "on_expire": ["discard", "dead_letter", "drop"],
        "max_jobs": [10_000_000, 1.5],
        "max_bytes": [1],
        "overflow": ["reject", "drop_oldest", "dead_letter_oldest"],
        "rate": [0.5],
        "burst": [1, 2],
        "group_concurrency": [1, 2],
        "ordered": [False, True],
        "on_dead": ["continue", "hold"],
    }
    fields = [(name, value) for name, choices in values.items() for value in choices]
    policies = {f"t{n}": dict(pair) for n, pair in enumerate(combinations(fields, 2))}
    policies["full"] = {"overflow": "dead_letter_oldest", "max_jobs": 1, "dead_letter": "dead"}
    invalid = set()
    for name, policy in policies.items():
        try:
            to_policy(parse_document(policy))
        except ValueError:
            invalid.add(name)
    errors = helm("template", "jobs", CHART, values={"policies": policies}).stderr
    assert set(re.findall(r"policies[/.](\w+)", errors)) == invalid
    assert 100 < len(invalid) < len(policies) - 50


def test_options_are_off_by_default_and_cert_manager_is_used_if_it_is_installed():
    optional = {"NetworkPolicy", "PodMonitor", "PrometheusRule", "Certificate", "Issuer"}
    default = render()
    assert not optional & {kind for kind, _ in default}
    assert ("CronJob", "jobs-raftd-backup") not in default
    assert ("Issuer", "jobs-raftd") in render("--api-versions", "cert-manager.io/v1")


def test_no_secret_belongs_to_helm(everything):
    """An upgrade, a rollback or an uninstallation could otherwise replace the authority."""
    assert "Secret" not in {kind for kind, _ in everything}
    assert not any(each.get("spec", {}).get("isCA") for each in everything.values())


def test_only_nodes_match_the_services_and_all_pods_have_the_common_values(everything):
    assert {each["metadata"]["namespace"] for each in everything.values()} == {"123"}
    selector = everything["Service", "jobs-raftd-client"]["spec"]["selector"]
    pods = [pod for each in everything.values() for pod in find_pods(each)]
    assert len(pods) == 5
    for pod in pods:
        is_node = pod["spec"]["containers"][0]["name"] == "raftd"
        assert (selector.items() <= pod["metadata"]["labels"].items()) is is_node
        assert pod["metadata"]["annotations"]["owner"] == pod["metadata"]["labels"]["team"] == "a"
        assert pod["spec"]["securityContext"]["runAsUser"] == EVERYTHING["runAs"]


def read_release(resources):
    return json.loads(resources["ConfigMap", "jobs-raftd-setup"]["data"]["release.json"])


def test_no_secret_has_the_label_by_which_argo_cd_prunes(everything):
    secrets = read_release(everything)["secrets"]
    assert sorted(secrets) == everything["Role", "jobs-raftd-setup"]["rules"][0]["resourceNames"]
    template = everything["Certificate", "jobs-raftd-user-shop"]["spec"]["secretTemplate"]
    for metadata in (*secrets.values(), template):
        assert metadata["labels"].keys() == {"app.kubernetes.io/name", "raftd/cluster"}


def test_manual_selects_the_volumes_and_secrets_of_a_release(everything):
    page = (ROOT / "docs/reference/helm-chart.md").read_text()
    commands = re.findall(r"kubectl delete (\S+) --selector (\S+)", page)

    def is_deleted(kind, labels):
        text = ",".join(f"{key}={value}" for key, value in labels.items())
        own = text.replace("jobs-raftd", "raftd").replace("jobs", "raftd").split(",")
        return any(kind in kinds and {*terms.split(",")} <= {*own} for kinds, terms in commands)

    # Kubernetes gives each claim the labels of the StatefulSet's selector.
    selector = everything["StatefulSet", "jobs-raftd"]["spec"]["selector"]["matchLabels"]
    assert is_deleted("pvc", selector)
    assert not is_deleted("pvc", selector | {"app.kubernetes.io/name": "postgresql"})
    for metadata in read_release(everything)["secrets"].values():
        assert is_deleted("secret", metadata["labels"])


def test_claim_template_has_the_fields_that_argo_cd_compares(everything):
    (claim,) = everything["StatefulSet", "jobs-raftd"]["spec"]["volumeClaimTemplates"]
    assert (claim.get("apiVersion"), claim.get("kind")) == ("v1", "PersistentVolumeClaim")


def test_merge_changes_only_what_it_names(everything):
    sidecar = {"name": "proxy", "image": "proxy"}
    affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}}
    merge = {
        "Service/jobs-raftd-client": {"spec": {"ports": [{"name": "http", "port": 443}]}},
        "Pod/node": {"spec": {"affinity": affinity, "containers": [sidecar], "tolerations": []}},
        "PodDisruptionBudget": {"spec": {"maxUnavailable": None, "minAvailable": 2}},
    }
    merged, expected = render(**EVERYTHING, merge=merge), deepcopy(everything)
    expected["Service", "jobs-raftd-client"]["spec"]["ports"][2]["port"] = 443
    pod = expected["StatefulSet", "jobs-raftd"]["spec"]["template"]["spec"]
    pod["affinity"] |= affinity
    pod |= {"containers": [*pod["containers"], sidecar], "tolerations": []}
    budget = expected["PodDisruptionBudget", "jobs-raftd"]["spec"]
    budget["minAvailable"] = budget.pop("maxUnavailable") + 1
    for resources in (merged, expected):  # the name of the Job depends on the values
        (job,) = (key for key in resources if key[0] == "Job")
        resources["Job"] = resources.pop(job)["spec"]
    assert merged == expected


def test_merge_identifies_a_mount_by_its_path(everything):
    def find_mounts(resources):
        pod = resources["StatefulSet", "jobs-raftd"]["spec"]["template"]["spec"]
        return pod["containers"][0]["volumeMounts"]

    second = {"name": "data", "mountPath": "/tmp", "subPath": "tmp"}
    changes = [second, {"name": "data", "readOnly": False}, {"mountPath": "/tls", "name": "own"}]
    changes.append({"mountPath": "/setup", "readOnly": None})
    data, config, tls, setup = deepcopy(find_mounts(everything))
    del setup["readOnly"]
    merged = render(merge={"Container/raftd": {"volumeMounts": changes}})
    expected = [data | {"readOnly": False}, config, tls | {"name": "own"}, setup, second]
    assert find_mounts(merged) == expected


def test_notes_warn_of_each_key_of_merge_that_matches_nothing(everything):
    names = [key for key in everything if key[0] not in ("Job", "Pod")]
    valid = {kind for kind, _ in everything} | set(map("/".join, names))
    valid |= {"all", "Pod/test", "Container/renew", "Secret/jobs-raftd-user-shop"}
    mistyped = ["Secret/jobs-raftd-user-shp", "Service/raftd-client"]
    merge = {key: {"metadata": {"labels": {"a": "b"}}} for key in (*valid, *mistyped)}
    result = helm(
        "install", "jobs", CHART, "--dry-run=client", values=EVERYTHING | {"merge": merge}
    )
    assert result.returncode == 0, result.stderr
    assert re.findall(r"WARNING: the key (\S+)", result.stdout) == mistyped
    assert "This release has Service/jobs-raftd-client." in result.stdout


def test_merge_reaches_all_resources_pods_containers_jobs_and_secrets():
    merge = {
        "all": {"metadata": {"labels": {"cost": "7"}}},
        "Container": {"resources": {"limits": {"cpu": 1}}},
        "Container/raftd": {"resources": {"limits": {"cpu": 2}}},
        "Job": {"metadata": {"annotations": {"a": "job"}}},
        "Secret/jobs-raftd-user-shop": {"metadata": {"annotations": {"a": "secret"}}},
    }
    resources = render(**EVERYTHING, merge=merge)
    pods = [pod for each in resources.values() for pod in find_pods(each)]
    secrets = read_release(resources)["secrets"]
    for metadata in (
        *(each["metadata"] for each in (*resources.values(), *pods)),
        *secrets.values(),
    ):
        assert metadata["labels"]["cost"] == "7"
    for (container,) in (pod["spec"]["containers"] for pod in pods):
        limits = container["resources"]["limits"]
        assert limits["memory"]
        assert limits["cpu"] == (2 if container["name"] == "raftd" else 1)
    jobs = [each for (kind, _), each in resources.items() if kind == "Job"]
    jobs += [
        each["spec"]["jobTemplate"] for (kind, _), each in resources.items() if kind == "CronJob"
    ]
    assert [job["metadata"]["annotations"] for job in jobs] == 3 * [{"a": "job"}]
    assert [name for name in secrets if "annotations" in secrets[name]] == ["jobs-raftd-user-shop"]
    claims = resources["StatefulSet", "jobs-raftd"]["spec"]["volumeClaimTemplates"]
    assert claims[0]["metadata"] == {"name": "data"}  # immutable


def test_parent_chart_can_unset_the_user_and_have_two_clusters(tmp_path):
    shutil.copytree(CHART, tmp_path / "charts/raftd")
    names = ("east", "west")
    dependencies = [{"name": "raftd", "version": raftd.__version__, "alias": n} for n in names]
    chart = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies}
    common = {"image": {"repository": "raftd", "tag": 20270103}, "runAs": False}
    (tmp_path / "Chart.yaml").write_text(json.dumps(chart))
    values = {name: common | {"fullnameOverride": name} for name in names}
    (tmp_path / "values.yaml").write_text(json.dumps(values))
    resources = render(chart=tmp_path)
    assert {name.partition("-")[0] for _, name in resources} == set(names)
    for pod in (pod for each in resources.values() for pod in find_pods(each)):
        assert not {"runAsUser", "runAsGroup", "fsGroup"} & pod["spec"]["securityContext"].keys()
        assert pod["spec"]["containers"][0]["image"] == "raftd:20270103"
    east, west = (resources["Service", name]["spec"]["selector"] for name in names)
    assert east.keys() == west.keys()
    assert east != west


def test_values_become_valid_files(everything, tmp_path):
    config = read_config(everything)
    assert (config.max_job_size, config.http_names[-1]) == (2_000_000, "queue.example.com")
    assert {address.listen for address in config.nodes.values()} == {"::"}
    assert config.load_balancer == "jobs-raftd-client.123.svc:11301"
    files = everything["ConfigMap", "jobs-raftd-setup"]["data"]
    (tmp_path / "users.json").write_text(files["users.json"])
    users = read_users(str(tmp_path / "users.json"))
    assert users.keys() == {"operator", "prometheus", "shop"}
    assert users["shop"].quota.bytes_per_s == 10_000_000
    assert json.loads(files["policies.json"]) == EVERYTHING["policies"]


def test_alerts_select_only_the_cluster_of_their_release(everything, tmp_path):
    alerts = yaml.safe_load((ROOT / "conf/monitoring/alerts.yml").read_text())
    scoped = everything["PrometheusRule", "jobs-raftd"]["spec"]
    (endpoint,) = everything["PodMonitor", "jobs-raftd"]["spec"]["podMetricsEndpoints"]
    cluster = endpoint["relabelings"][1]["replacement"]
    (tmp_path / "alerts.yml").write_text(yaml.safe_dump(scoped))
    for group, original in zip(scoped["groups"], alerts["groups"], strict=True):
        for rule, plain in zip(group["rules"], original["rules"], strict=True):
            assert not re.search(rf'\b(up|raftd_\w+)\b(?!{{cluster="{cluster}")', rule["expr"])
            assert rule | {"expr": ""} == plain | {"expr": ""}
    series = [
        {"series": f'up{{job="raftd", cluster="{cluster}"}}', "values": "1x5 stale"},
        {"series": 'up{job="raftd", cluster="other"}', "values": "0x20"},
    ]
    critical = f'alertname="RaftdNoNodes", cluster="{cluster}", severity="critical"'
    assert_alerts(tmp_path, [(series, {"5m": [], "15m": [critical]})])


def test_certificates_of_cert_manager_identify_the_nodes_and_users(everything):
    config = read_config(everything)
    for slot, address in config.nodes.items():
        spec = everything["Certificate", f"jobs-raftd-node-{slot}"]["spec"]
        assert spec["uris"] == [node_uri(config.cluster, slot)]
        assert {address.host.rstrip("."), *config.http_names} <= set(spec["dnsNames"])
    spec = everything["Certificate", "jobs-raftd-user-shop"]["spec"]
    assert spec["uris"] == [user_uri(config.cluster, "shop")]


@pytest.mark.parametrize("mebibytes", [640, 1024, 2048, 65_536])
def test_container_has_room_for_snapshots_of_the_largest_state(mebibytes):
    memory = f"{mebibytes}Mi" if mebibytes % 1024 else f"{mebibytes >> 10}Gi"
    limit_bytes = read_config(render(memory=memory)).max_memory_bytes
    unsent_bytes = scale_buffers(LIMITS, limit_bytes).unsent_bytes
    used = 3 * 25 / 16 * limit_bytes + (320 << 20) + unsent_bytes
    assert 0.95 < used / (mebibytes << 20) <= 1


def test_only_a_change_of_the_nodes_restarts_them():
    def find_template(**values):
        return render(**values)["StatefulSet", "jobs-raftd"]["spec"]["template"]

    default = find_template()
    assert find_template(replicas=5, users=EVERYTHING["users"], tls={"days": 90}) == default
    assert find_template(config=EVERYTHING["config"]) != default


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"image": {}}, "set image.repository"),
        ({"image": {"repository": "registry:5000/raftd:1"}}, "move it to image.tag"),
        ({"replicas": 4}, "replicas"),
        ({"replica": 5}, "replica"),
        ({"memory": "2G"}, "memory"),
        ({"memory": "512Mi"}, "at least 640Mi"),
        ({"config": {"insecure": True}}, "insecure"),
        ({"config": {"max_job_sise": 1}}, "max_job_sise"),
        ({"policies": {"mail": {"max_attemps": 1}}}, "max_attemps"),
        ({"policies": {"mail": {"backoff": "fast"}}}, "backoff"),
        ({"policies": {"two words": {}}}, "two words"),
        ({"image": {"repository": "raftd", "tag": 1.10}}, "tag"),
        ({"merge": {"Servce": {}}}, "Servce"),
        ({"merge": {"Secret": {"data": {}}}}, "data"),
        ({"users": [{"name": "shop", "tubes": "mail"}]}, "role"),
        ({"users": [{"name": "Shop"}]}, "name"),
        ({"users": [{"name": "shop", "role": "chef"}]}, "role"),
        ({"users": [{"name": "operator"}]}, "already in use"),
        ({"backup": {"enabled": True}}, "set backup.claim"),
    ],
)
def test_invalid_values_are_rejected(values, error):
    result = helm("template", "jobs", CHART, values=values)
    assert result.returncode == 1
    assert error in result.stderr
