"""The events in the life of a release. Each follows the manual."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import yaml

from tests.deployment.kubernetes.harness import CONFIG, find_yaml, wait_until
from tests.deployment.kubernetes.ledger import LOAD_MACHINE, Ledger
from tests.deployment.kubernetes.load import TUBE

CREDENTIALS = "/run/secrets/raftd"
#: Seconds in which all pods must stop together.
MAX_SHUTDOWN_S = 60


def save_files(namespace, **values):
    """Save the files of the guide, with further values."""
    values = yaml.safe_load(find_yaml("Install the chart")) | values
    (namespace.directory / "values.yaml").write_text(yaml.safe_dump(values))
    (namespace.directory / "shop.yaml").write_text(find_yaml("Run a Celery task"))


def create_claim(namespace, **metadata):
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}
    namespace.apply({"apiVersion": "v1", **claim})


def _find_user_file(key):
    return {("producer", f"{CREDENTIALS}/{key}"): ("raftd-user-shop", key)}


class Release:
    def __init__(self, namespace, random, settings):
        self.namespace, self.run, self.follow = namespace, namespace.run, namespace.follow
        self._random = random
        self._values = {"config": settings}
        save_files(namespace, **self._values)
        self.follow("Install the chart")
        self.follow("Run a Celery task")
        self.follow("Check the cluster")
        self.authority = self.read_authority()
        self.ledger = Ledger(namespace)
        create_claim(namespace, name="backups")
        self._change(networkPolicy={"enabled": True}, **yaml.safe_load(find_yaml("Back up")))

    def read_authority(self):
        return self.namespace.read_secret("raftd-authority", "tls.key")

    def measure_memory(self):
        """Return the resident size of each node in MiB."""
        status = self.run("for n in 0 1 2; do kubectl exec raftd-$n -- cat /proc/1/status; done")
        return [int(size) >> 10 for size in re.findall(r"VmRSS:\s*(\d+)", status)]

    def _change(self, **values):
        self._values |= values
        save_files(self.namespace, **self._values)
        self.follow("Change the values")

    def _list_pods(self, field):
        pods = self.namespace.get("pods --selector app.kubernetes.io/component=node")["items"]
        return {pod["metadata"]["name"]: (pod["metadata"] | pod["spec"]).get(field) for pod in pods}

    def _choose_pod(self, names=("raftd-0", "raftd-1", "raftd-2")):
        """Return a pod and its machine."""
        machines = self._list_pods("nodeName")
        pod = self._random.choice([name for name in names if machines[name] != LOAD_MACHINE])
        return pod, machines[pod]

    @contextmanager
    def _replacing_all_pods(self):
        before = set(self._list_pods("uid").values())
        yield
        assert not before & set(self._list_pods("uid").values())

    def _wait_for_hook(self, pod):
        status = f"kubectl exec {pod} -- raftd status {CONFIG}"
        wait_until(lambda: "is waiting to stop" in self.namespace.try_run(status).stdout, pod, 30)

    def _with_a_pod_down(self, update):
        """Start an update, which deletes raftd-2 first, while another pod cannot be scheduled."""
        pod, machine = self._choose_pod(("raftd-0", "raftd-1"))
        self.run(f"kubectl cordon {machine}; kubectl delete pod {pod}")
        with ThreadPoolExecutor() as threads:
            running = threads.submit(update)
            try:
                wait_until(lambda: self._list_pods("deletionTimestamp")["raftd-2"], "a deletion")
                time.sleep(20)  # a pod that did not wait would stop the queue for this time
                self._wait_for_hook("raftd-2")
            finally:
                self.run(f"kubectl uncordon {machine}")
            running.result()

    def upgrade(self):
        values = yaml.safe_load(find_yaml("Change the values"))
        values["config"] = self._values["config"] | values["config"]
        values["config"]["max_job_size"] += self._random.randrange(1 << 20)
        with self._replacing_all_pods():
            self._change(**values)
        assert "shop.mail.dead" in self.run("kubectl exec producer -- raftd tube show shop.mail")

    def upgrade_with_a_pod_down(self):
        self._with_a_pod_down(self.upgrade)

    def restart(self):
        with self._replacing_all_pods():
            self.follow("Restart the nodes")

    def restart_with_a_pod_down(self):
        self._with_a_pod_down(self.restart)

    def roll_back(self):
        """Upgrade to a setting with which no node can start. The other pods must not notice it."""
        self.run("helm upgrade raftd ./chart --values values.yaml --set config.heartbeat_ms=1")
        wait_until(lambda: "CrashLoop" in self.run("kubectl get pod raftd-2"), "a pod cannot start")
        self.run("kubectl annotate pod raftd-1 --overwrite touched=$RANDOM")  # updates its volumes
        time.sleep(5)  # for the kubelet, which gives no signal
        self.run("kubectl delete pod raftd-1 --wait=false")
        self._wait_for_hook("raftd-1")
        self.follow("Roll back")
        wait_until(lambda: not any(self._list_pods("deletionTimestamp").values()), "raftd-1 stops")

    def delete_two_pods(self):
        self.run("kubectl delete pod raftd-1 raftd-2")

    def drain(self):
        self.follow("Drain a machine", {"MACHINE": self._choose_pod()[1]})

    def scale(self):
        leap = "helm upgrade raftd ./chart --values values.yaml --set replicas=7"
        assert "set replicas to 5 first" in self.namespace.try_run(leap).stderr
        for count in (5, 3):
            self._change(replicas=count)
            self.namespace.wait_for_voters(count)
        self.run("kubectl delete pvc data-raftd-3 data-raftd-4")

    def _replace_volume(self, pod, voters):
        self.follow("Replace a lost machine or volume", {"raftd-1": pod})
        wait_until(lambda: self.namespace.wait_for_voters(3) != voters, "the node is replaced")

    def lose_machine(self):
        (pod, machine), voters = self._choose_pod(), self.namespace.wait_for_voters(3)
        # If the machine has a DNS server, most lookups fail until Kubernetes has noticed the loss.
        has_dns = machine in self.run("kubectl get pods --namespace kube-system --output wide")
        command = "raftd member list" + " --timeout 120" * has_dns
        self.namespace.cluster("stop", machine[-1])
        # The Service still sends a third of the connections to the lost pod.
        self.run(f"kubectl exec producer -- sh -ec 'for n in $(seq 10); do {command}; done'")
        self.run(f"kubectl wait node {machine} --for condition=Ready=Unknown --timeout 3m")
        self._replace_volume(pod, voters)
        self.namespace.cluster("start", machine[-1])
        self.run(f"kubectl wait node {machine} --for condition=Ready --timeout 3m")

    def lose_volume(self):
        self._replace_volume(self._choose_pod()[0], self.namespace.wait_for_voters(3))

    def _renew(self, files):
        """Renew the certificates, and wait for `files`: the Secret and key of a pod's path."""
        before = [self.namespace.read_secret(*source) for source in files.values()]
        self.follow("Renew now")
        for (file, source), old in zip(files.items(), before, strict=True):
            new = self.namespace.read_secret(*source)
            assert new != old
            self.namespace.wait_for_file(*file, new)

    def renew(self):
        files = {
            (f"raftd-{n - 1}", f"/tls/node-{n}.pem"): (f"raftd-node-{n}", "tls.crt")
            for n in (1, 2, 3)
        }
        self._renew(files | _find_user_file("tls.crt"))
        for pod, _ in files:
            log = f"kubectl logs {pod} --since 4m"
            wait_until(lambda log=log: "loaded new certificates" in self.run(log), "a reload")
        self.run("kubectl exec producer -- raftd user whoami")

    def replace_stolen_key(self):
        self.run(f"kubectl exec producer -- cp -rLT {CREDENTIALS} /dev/shm/stolen")
        self.follow("Replace a stolen key")
        files = {(f"raftd-{n}", "/tls/crl.pem"): ("raftd-revocations", "crl.pem") for n in range(3)}
        self._renew(files | _find_user_file("tls.key"))
        url = f"$(echo $RAFTD_URL | sed s,{CREDENTIALS},/dev/shm/stolen,g)"
        thief = f"kubectl exec producer -- sh -c 'raftd user whoami --url \"{url}\"'"
        wait_until(lambda: "revoked" in self.namespace.try_run(thief).stderr, "a refusal")

    def restore(self):
        """The backup has jobs that no worker has run."""
        self.run(f"kubectl exec producer -- raftd tube pause {TUBE}")
        paused_s = time.time()
        wait_until(lambda: len(self.ledger.read("put", paused_s)) > 30, "jobs are waiting")
        with self.ledger.stopped_producer():
            self.follow("Back up")
            self.follow("Fetch the backup")
            self.follow("Replace the data")
            self.run("kubectl delete job backup-now; kubectl exec raftd-0 -- rm jobs.raftd")
        assert 1 in self.namespace.wait_for_voters(3)
        self.run(f"kubectl exec producer -- raftd tube resume {TUBE}")

    def reinstall(self):
        self.run(f"kubectl exec producer -- raftd tube pause {TUBE}")
        self.follow("Uninstall")
        self.run(f"kubectl wait pod raftd-{{0,1,2}} --for delete --timeout {MAX_SHUTDOWN_S}s")
        self.follow("Install the chart", only=slice(1, None))
        self.run(f"kubectl exec producer -- raftd tube resume {TUBE}")

    def scale_to_zero(self):
        self.run("helm upgrade raftd ./chart --values values.yaml --set replicas=0")
        self.run(f"kubectl wait pod raftd-{{0,1,2}} --for delete --timeout {MAX_SHUTDOWN_S}s")
        self._change()


#: The events, and whether each is planned, so that the queue must not pause for long.
EVENTS = {
    **dict.fromkeys(("upgrade", "upgrade_with_a_pod_down", "roll_back"), True),
    **dict.fromkeys(("restart", "restart_with_a_pod_down", "delete_two_pods", "drain"), True),
    **dict.fromkeys(("scale", "renew"), True),
    **dict.fromkeys(("lose_machine", "lose_volume", "replace_stolen_key"), False),
    **dict.fromkeys(("restore", "reinstall", "scale_to_zero"), False),
}
