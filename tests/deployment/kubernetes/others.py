"""A release with a stand-in for cert-manager, and upgrades from the released chart and base."""

import subprocess
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

import yaml
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftd.server.pki.authority import CertifiedKey
from tests.deployment.kubernetes.harness import IMAGE, find_yaml, wait_until
from tests.deployment.kubernetes.ledger import Ledger
from tests.deployment.kubernetes.platforms import list_values
from tests.deployment.kubernetes.release import CREDENTIALS, save_files
from tests.support.paths import ROOT

#: The commit of 0.8.0.
_COMMIT = "1161f3f5"
_USAGES = {
    "server auth": ExtendedKeyUsageOID.SERVER_AUTH,
    "client auth": ExtendedKeyUsageOID.CLIENT_AUTH,
}


def _define(kind):
    """Return a definition of a resource of cert-manager that accepts any fields."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{kind.lower()}s.cert-manager.io"},
        "spec": {
            "group": "cert-manager.io",
            "names": {"kind": kind, "plural": f"{kind.lower()}s"},
            "scope": "Namespaced",
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    }


def _issue(authority, spec):
    """Return the certificate and key that a CA issuer of cert-manager creates for `spec`."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    names = [
        *map(x509.DNSName, spec.get("dnsNames", ())),
        *(x509.IPAddress(ip_address(ip)) for ip in spec.get("ipAddresses", ())),
        *map(x509.UniformResourceIdentifier, spec["uris"]),
    ]
    usages = [_USAGES[usage] for usage in spec["usages"] if usage != "digital signature"]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, spec["commonName"])]))
        .issuer_name(authority.certificate.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now)
        .not_valid_after(now + timedelta(hours=int(spec["duration"].removesuffix("h"))))
        .add_extension(x509.KeyUsage(True, *[False] * 8), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.BasicConstraints(False, None), critical=True)
        .add_extension(authority.key_identifier, critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
    )
    return CertifiedKey(certificate.sign(authority.key, hashes.SHA256()), key)


def _create_secret(name, **files):
    data = {key: b64encode(value).decode() for key, value in files.items()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data}


def _act_as_cert_manager(namespace):
    wait_until(lambda: "raftd-authority" in namespace.run("kubectl get secrets"), "an authority")
    source = namespace.get("issuer raftd")["spec"]["ca"]["secretName"]
    pem, key = (namespace.read_secret(source, name).encode() for name in ("tls.crt", "tls.key"))
    authority = CertifiedKey(
        x509.load_pem_x509_certificate(pem), serialization.load_pem_private_key(key, None)
    )
    for item in namespace.get("certificates")["items"]:
        signed = _issue(authority, item["spec"])
        files = {"ca.crt": pem, "tls.crt": signed.pem, "tls.key": signed.key_pem}
        namespace.apply(_create_secret(item["spec"]["secretName"], **files))


def use_cert_manager(namespace):
    """Install the chart with cert-manager, and then renew the certificates without it."""
    definitions = "crd issuers.cert-manager.io certificates.cert-manager.io"
    namespace.apply(_define("Issuer"), _define("Certificate"))
    try:
        namespace.run(f"kubectl wait {definitions} --for condition=Established")
        save_files(namespace)
        with ThreadPoolExecutor() as threads:
            issuing = threads.submit(_act_as_cert_manager, namespace)
            assert "cert-manager renews" in namespace.follow("Install the chart")
            issuing.result()
        namespace.follow("Run a Celery task")
        issued = namespace.read_secret("raftd-node-1", "tls.crt")
        assert "CN=raftd-node-1" in str(x509.load_pem_x509_certificate(issued.encode()).subject)
        authority = namespace.read_secret("raftd-authority", "tls.crt")
        save_files(namespace, tls={"certManager": False})
        namespace.follow("Change the values")
    finally:
        namespace.run(f"kubectl delete {definitions}")
    assert namespace.read_secret("raftd-authority", "tls.crt") == authority
    assert namespace.read_secret("raftd-node-1", "tls.crt") != issued
    namespace.follow("Check the cluster")

    namespace.run("kubectl delete secret raftd-authority")
    namespace.follow("Renew now", only=slice(1))
    log = "kubectl logs job/renew-now"
    wait_until(lambda: "is missing" in namespace.try_run(log).stdout, "no new authority")
    namespace.follow("Uninstall")
    namespace.run("kubectl delete pod raftd-test")
    namespace.follow("Delete the data")
    assert not namespace.get("pvc,secrets")["items"]


def _save_examples(namespace, *names):
    old = subprocess.check_output(["git", "archive", f"{_COMMIT}:conf", *names], cwd=ROOT)
    subprocess.run(["tar", "--extract"], input=old, cwd=namespace.directory, check=True)


def upgrade_old_chart(namespace):
    """Install the chart of 0.8.0, and upgrade it with unchanged values while jobs run."""

    def read_state():
        secrets = ("raftd-authority", "raftd-node-1", "raftd-user-shop")
        keys = [namespace.read_secret(name, "tls.key") for name in secrets]
        return keys, list_values(namespace)

    _save_examples(namespace, "helm", "monitoring")  # the chart links to the alerts
    save_files(namespace, prune=False, **yaml.safe_load(find_yaml("Change the values")))
    namespace.run("helm install raftd ./helm --values values.yaml --wait --wait-for-jobs")
    namespace.administer("tube set shop.manual max_attempts=3")
    before, ledger = read_state(), Ledger(namespace)
    assert "0.8.0" in namespace.administer("status")
    with ledger.measure("upgrade of the chart from 0.8.0", has_limit=True):
        namespace.follow("Install the chart", only=slice(1))
        namespace.follow("Change the values")
    assert "0.8.0" not in namespace.administer("status")
    assert read_state() == before
    ledger.check()


def upgrade_old_base(namespace):
    """Install the base of 0.8.0, and upgrade it while jobs run."""

    def adapt():
        namespace.run(f"""cd kubernetes
            sed -i s/default/{namespace.name}/ kustomization.yaml
            sed -i -E 's/\\.default\\b/.{namespace.name}/' raftd.yaml
            sed -i 's,localhost/raftd,{IMAGE},' kustomization.yaml""")

    _save_examples(namespace, "kubernetes")
    adapt()
    rollout = {"kubectl rollout status statefulset raftd": "sh kubernetes/rollout.sh"}
    namespace.follow("Install the base", rollout, only=slice(1, None))
    namespace.run("rm -r kubernetes")
    namespace.follow("Install the base", only=slice(1))
    adapt()
    url = namespace.follow("Add a user to the base").splitlines()[-1]
    assert url.startswith(f"raftds://raftd-client.{namespace.name}.svc:11301?"), url
    files = {path.name: path.read_bytes() for path in namespace.directory.glob("tls/[cs]*.*")}
    del files["ca.key"]
    url = url.replace("=tls/", f"={CREDENTIALS}/")
    namespace.apply(_create_secret("raftd-user-shop", RAFTD_URL=url.encode(), **files))
    ledger = Ledger(namespace)
    with ledger.measure("upgrade of the base from 0.8.0", has_limit=True):
        namespace.follow("Update the base")
        namespace.run("sh kubernetes/rollout.sh")
    status = namespace.follow("Check the cluster", only=slice(1))
    assert "0.8.0" not in status, status
    namespace.follow("Renew the certificates of the base")
    renewed = (namespace.directory / "tls/node-1.pem").read_text()
    assert namespace.read_secret("raftd-tls", "node-1.pem") == renewed
    ledger.check()
