"""A release on a shared platform: its values are the truth, and other tools share its namespace."""

import json

import yaml

from tests.deployment.kubernetes.harness import CONFIG, find_yaml, wait_until
from tests.deployment.kubernetes.release import CREDENTIALS, create_claim, save_files

#: Argo CD prunes the resources that have this label and are not in the rendered chart.
TRACKING_LABEL = "app.kubernetes.io/instance"
_UPGRADE = "helm upgrade raftd ./chart --values values.yaml"
_MISTAKE = "--set policies.shop.ttl_s=5,policies.manual.ttl_s=5,users[0].role=operator"


def list_values(namespace):
    """Return the grants of each user, and the policies."""
    users = json.loads(namespace.administer("user list --json"))
    grants = {user["name"]: sorted(map(str, user["grants"])) for user in users}
    return grants, yaml.safe_load(namespace.administer("tube show")) or {}


def follow_values(namespace):
    """Make mistakes in the values, and take them back in each way."""
    save_files(namespace, policies={"mail": {"max_attempts": 5}})
    namespace.follow("Install the chart")
    namespace.administer("tube set manual max_attempts=3")
    namespace.administer("grant shop read manual")
    before = list_values(namespace)

    result = namespace.try_run(f"{_UPGRADE} --set policies.mail.backoff=fast --atomic")
    assert result.returncode, result.stdout
    assert "backoff" in result.stderr, result.stderr

    namespace.run(f"{_UPGRADE} {_MISTAKE} --wait --wait-for-jobs")
    grants, policies = list_values(namespace)
    assert "operate" in str(grants["shop"])
    assert policies["shop"] == policies["manual"] == {"ttl_s": 5}
    namespace.follow("Roll back")
    assert list_values(namespace) == before

    # No machine has room for such a node, so Helm rolls back after the Job has applied the rest.
    options = "--set cpu=1000 --atomic --timeout 1m"
    namespace.run(f"{_UPGRADE} {_MISTAKE} {options} >upgrade.log 2>&1 &")
    wait_until(lambda: "shop" in list_values(namespace)[1], "the mistake is applied")
    log = namespace.directory / "upgrade.log"
    wait_until(lambda: "UPGRADE FAILED" in log.read_text(), "Helm has rolled back")
    wait_until(lambda: list_values(namespace) == before, "the mistake is undone")

    save_files(namespace, users=[])
    namespace.follow("Change the values")
    del before[0]["shop"], before[1]["mail"]
    assert list_values(namespace) == before


def share_platform(namespace):
    """Install the chart under a quota, and lose its Secrets and volumes."""
    values = yaml.safe_load(find_yaml("Platforms")) | {"ipv6": True}
    save_files(namespace, **values)
    namespace.run("kubectl create quota cpu --hard limits.cpu=20")
    namespace.follow("Install the chart")
    namespace.follow("Check the cluster")
    assert not namespace.get("all,secrets --selector 'team!=queues,owner!=helm'")["items"]
    connect = 'import socket; socket.create_connection(("::1", 11304))'
    namespace.run(f"kubectl exec raftd-0 -- python3 -c '{connect}'")
    assert not namespace.get(f"secrets --selector {TRACKING_LABEL}")["items"]

    save_files(namespace, **values, storage={"size": "40Gi"})
    _enlarge_volumes(namespace)
    _delete_secret_of_user(namespace)
    _lose_all_volumes(namespace)
    _delete_data(namespace)


def _enlarge_volumes(namespace):
    list_pods = "kubectl get pod raftd-{0,1,2} --output jsonpath={..metadata.uid}"
    before = namespace.run(list_pods)
    namespace.follow("Enlarge the volumes")
    assert namespace.run(list_pods) == before
    templates = namespace.get("statefulset raftd")["spec"]["volumeClaimTemplates"]
    for claim in (*templates, *namespace.get("pvc")["items"]):
        assert claim["spec"]["resources"]["requests"]["storage"] == "40Gi"


def _copy_credentials(namespace):
    """Copy the Secret of `shop` to raftd-0. Return a function that runs a command as this user."""
    for key in ("ca.crt", "tls.crt", "tls.key"):
        save = f"kubectl exec --stdin raftd-0 -- sh -c 'umask 077; cat >/dev/shm/{key}'"
        namespace.run(save, namespace.read_secret("raftd-user-shop", key))
    url = namespace.read_secret("raftd-user-shop", "RAFTD_URL").replace(CREDENTIALS, "/dev/shm")
    return lambda command: namespace.try_run(
        f"kubectl exec raftd-0 -- raftd {command} --url '{url}'"
    )


def _delete_secret_of_user(namespace):
    run_with_former_key = _copy_credentials(namespace)
    assert "shop" in run_with_former_key("user whoami").stdout
    namespace.run("kubectl delete secret raftd-user-shop")
    namespace.follow("Change the values")
    namespace.run("kubectl annotate pod raftd-{0,1,2} touched=1")  # updates their volumes
    wait_until(lambda: "revoked" in run_with_former_key("user whoami").stderr, "a refusal")
    assert "shop" in _copy_credentials(namespace)("user whoami").stdout


def _lose_all_volumes(namespace):
    before = list_values(namespace)
    namespace.administer("put lost job")
    namespace.run("kubectl delete pvc --all --wait=false; kubectl delete pod raftd-{0,1,2} --now")
    users = f"kubectl exec raftd-0 -- raftd user list {CONFIG}"
    wait_until(lambda: "shop" in namespace.try_run(users).stdout, "the users exist again")
    namespace.wait_for_voters(3)
    assert "lost" not in namespace.administer("tubes")
    assert list_values(namespace) == before
    run_as_shop = _copy_credentials(namespace)
    assert run_as_shop("put shop job").returncode == 0
    assert "operate" in run_as_shop("user list").stderr


def _delete_data(namespace):
    """Without any Secrets, the renewal creates no authority. A sibling chart keeps its volume."""
    namespace.follow("Delete the data", only=slice(1, None))
    namespace.follow("Renew now", only=slice(1))
    log = "kubectl logs job/renew-now"
    wait_until(lambda: "is missing" in namespace.try_run(log).stdout, "no new authority")
    assert not namespace.get("secrets --selector owner!=helm")["items"]
    labels = {TRACKING_LABEL: "raftd", "app.kubernetes.io/name": "postgresql"}
    create_claim(namespace, name="sibling", labels=labels)
    namespace.follow("Uninstall")
    namespace.follow("Delete the data")
    assert [claim["metadata"]["name"] for claim in namespace.get("pvc")["items"]] == ["sibling"]
