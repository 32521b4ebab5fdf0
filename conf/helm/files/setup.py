"""Issue the certificates of a release, and apply its users and policies.

    setup.py setup    after each installation, upgrade and rollback
    setup.py renew    periodically: only renew the certificates

The script copies the Secrets to files, runs `raftd` commands on them, and copies the results back.
The Secrets do not belong to Helm, so they outlive the release, as its volumes do. An existing
authority is never replaced. A renewal keeps each key, unless its Secret has the annotation
`raftd/revoke`. The revocation list has a Secret of its own, so that restoring an old copy of the
authority does not admit a revoked key again. A further Secret holds the `Record`.
"""

import json
import os
import socket
import ssl
import sys
import time
from base64 import b64decode, b64encode, urlsafe_b64decode
from http import HTTPStatus
from pathlib import Path
from typing import Any, NamedTuple
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from apply import Cluster, History, Prune, Values, apply_revision, raftd
from cryptography import x509
from cryptography.exceptions import InvalidSignature

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
SETUP = Path("/setup")
TLS = Path("/tls")
#: The directory at which applications mount their Secret.
CREDENTIALS = "/run/secrets/raftd"
CLIENT_PORT = 11301
REVOKE = "raftd/revoke"
#: Seconds to wait for a ready node. The Job then retries.
START_TIMEOUT_S = 600


#: The labels and the annotations of a Secret.
Metadata = dict[str, dict[str, str | None]]


class Release(NamedTuple):
    """The values of the chart that this script needs. `secrets` has the name of each Secret."""

    name: str
    revision: int
    secrets: dict[str, Metadata]
    host: str
    slots: int
    days: int
    has_cert_manager: bool
    prune: Prune


def request_secret(name: str, method: str, body: object = None, kind: str = "json") -> Any:
    """Return the Secret after a request to Kubernetes, or {} if it does not exist."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
    server = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    path = f"namespaces/{(ACCOUNT / 'namespace').read_text()}/secrets/{name}"
    request = Request(
        f"https://{server}/api/v1/{path}?fieldManager={socket.gethostname()}",
        None if body is None else json.dumps(body).encode(),
        {
            "Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}",
            "Content-Type": f"application/{kind}",
        },
        method=method,
    )
    context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # some Kubernetes CAs lack key identifiers
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
    try:
        with opener.open(request, timeout=30) as response:
            return json.load(response)
    except HTTPError as error:
        if method == "GET" and error.code == HTTPStatus.NOT_FOUND:
            return {}
        sys.exit(f"cannot access the Secret {name}: {error.read().decode()}")


def identify_installation() -> str:
    """Return the ID of the service account, which lasts until the release is uninstalled."""
    claims = (ACCOUNT / "token").read_text().split(".")[1]
    return str(
        json.loads(urlsafe_b64decode(f"{claims}=="))["kubernetes.io"]["serviceaccount"]["uid"]
    )


class Secret:
    """A Secret of the release. It may not exist."""

    def __init__(self, release: Release, suffix: str) -> None:
        self.suffix = suffix
        self.name = f"{release.name}-{suffix}"
        self._metadata = release.secrets[self.name]
        self._stored = request_secret(self.name, "GET")

    def read(self, key: str) -> bytes:
        """Return the stored value, which is empty if it does not exist."""
        return b64decode(self._stored.get("data", {}).get(key, ""))

    def save(self, data: dict[str, bytes], former: dict[str, Metadata]) -> None:
        """Store these keys, and replace the labels and annotations that are in `former`.

        This fails if the Secret has changed, and the Job then starts again.
        """
        encoded = {key: b64encode(value).decode() for key, value in data.items()}
        metadata: dict[str, Any] = dict(self._metadata)
        is_current = encoded.items() <= self._stored.get("data", {}).items()
        if self._stored:
            stored = self._stored["metadata"]
            for part, obsolete in (("labels", []), ("annotations", [REVOKE])):
                removed = dict.fromkeys([*obsolete, *former.get(self.name, {}).get(part, ())])
                metadata[part] = wanted = removed | metadata.get(part, {})
                is_current &= wanted == {key: stored.get(part, {}).get(key) for key in wanted}
            metadata["resourceVersion"] = stored["resourceVersion"]
        if is_current:
            return
        metadata["name"] = self.name
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": encoded}
        # Unlike POST, this way to create a Secret can be limited to names. It conflicts with the
        # values of another pod, because that is another field manager.
        kind = "merge-patch+json" if self._stored else "apply-patch+yaml"
        self._stored = request_secret(self.name, "PATCH", secret, kind)
        print(f"saved the Secret {self.name}")


class TlsSecret(Secret):
    """A Secret that holds `STEM.pem`, and `STEM.key` if that is a certificate."""

    def __init__(self, release: Release, suffix: str, stem: str) -> None:
        super().__init__(release, suffix)
        self.stem = stem
        self._files = {"tls.crt": TLS / f"{stem}.pem", "tls.key": TLS / f"{stem}.key"}
        if stem in ("ca", "crl"):
            self._files = (self._files if stem == "ca" else {}) | {"crl.pem": TLS / "crl.pem"}
        self.has_files = bool(self.read(next(iter(self._files))))
        self.is_revoked = REVOKE in self._stored.get("metadata", {}).get("annotations", {})
        for key, path in self._files.items() if self.has_files else ():
            if not self.read(key):
                sys.exit(f"the Secret {self.name} lacks the key {key}")
            path.write_bytes(self.read(key))

    def read_files(self) -> dict[str, bytes]:
        files = {**self._files, "ca.crt": TLS / "ca.pem"}
        return {key: path.read_bytes() for key, path in files.items()}


class Record:
    """The applied users and policies, and the last certificate and metadata of each Secret.

    It contains no keys. A new installation counts its revisions from 1, and undoes no earlier ones.
    """

    def __init__(self, release: Release) -> None:
        self._release = release
        self._secret = Secret(release, "applied")
        self._installation = identify_installation()
        stored = json.loads(self._secret.read("record.json") or "{}")
        self.metadata: dict[str, Metadata] = stored.get("metadata", {})
        self.certificates: dict[str, str] = stored.get("certificates", {})
        self.history: History = stored.get("history", {})
        if stored.get("installation") != self._installation:
            self.history = {item: [(0, None)] for item in self.history}

    def save_history(self, history: History) -> None:
        self.history = history
        self._save()

    def save_secrets(self, secrets: list[TlsSecret], holders: list[TlsSecret]) -> None:
        """Record the metadata of all `secrets`, and the certificates of those among `holders`."""
        for secret in secrets:
            self.metadata[secret.name] = self._release.secrets[secret.name]
        for secret in holders:
            # cert-manager can have issued a certificate since the Secret was read.
            latest = (
                Secret(self._release, secret.suffix) if self._release.has_cert_manager else secret
            )
            if certificate := latest.read("tls.crt"):
                self.certificates[secret.name] = certificate.decode()
        self._save()

    def _save(self) -> None:
        name = self._secret.name
        record = {
            "installation": self._installation,
            "metadata": self.metadata | {name: self._release.secrets[name]},
            "certificates": self.certificates,
            "history": self.history,
        }
        text = json.dumps(record, separators=(",", ":"))
        self._secret.save({"record.json": text.encode()}, self.metadata)


def raftd_tls(*arguments: object) -> None:
    raftd("tls", *arguments, "--config", SETUP / "raftd.yaml", "--directory", TLS)


def format_url(release: Release, ca: object, certificate: object, key: object) -> str:
    return f"raftds://{release.host}:{CLIENT_PORT}?ca={ca}&certificate={certificate}&key={key}"


def is_signed(pem: bytes) -> bool:
    """Return whether the authority has signed a certificate or a revocation list."""
    authority = x509.load_pem_x509_certificate((TLS / "ca.pem").read_bytes())
    if b"BEGIN X509 CRL" in pem:
        key: Any = authority.public_key()
        return x509.load_pem_x509_crl(pem).is_signature_valid(key)
    try:
        x509.load_pem_x509_certificate(pem).verify_directly_issued_by(authority)
    except ValueError, InvalidSignature:
        return False
    return True


def prepare_authority(authority: TlsSecret, others: list[TlsSecret], is_setup: bool) -> None:
    """Create the authority if this is a new cluster, and check that it has signed the `others`."""
    problem, strays = "is missing", [secret for secret in others if secret.has_files]
    if authority.has_files:
        problem = "has changed"
        strays = [each for each in strays if not is_signed((TLS / f"{each.stem}.pem").read_bytes())]
    if strays or not (authority.has_files or is_setup):
        names = " ".join(secret.name for secret in strays)
        sys.exit(
            f"the Secret {authority.name} {problem}. Restore it or, to use a new authority, "
            f"upgrade the release{names and f' after deleting these Secrets: {names}'}"
        )
    if not authority.has_files:
        raftd_tls("init")


def revoke_keys(holders: list[TlsSecret], record: Record) -> None:
    """Revoke the keys of the marked Secrets, and each key that has left its Secret."""

    def find_key(pem: bytes) -> object:
        return pem and x509.load_pem_x509_certificate(pem).public_key()

    revoked = [TLS / f"{each.stem}.pem" for each in holders if each.is_revoked and each.has_files]
    for secret in holders:
        former = record.certificates.get(secret.name, "").encode()
        if former and is_signed(former) and find_key(former) != find_key(secret.read("tls.crt")):
            print(f"revoking the former key of the Secret {secret.name}")
            revoked.append(TLS / f"{secret.stem}.former")
            revoked[-1].write_bytes(former)
    if revoked:
        raftd_tls("revoke", *revoked)


def wait_for_nodes(release: Release) -> None:
    """Wait until the Service has a ready node."""
    print("waiting for a ready node")
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            socket.create_connection((release.host, CLIENT_PORT), timeout=2).close()
            return
        except OSError as error:
            if time.monotonic() >= deadline_s:
                sys.exit(f"no node is ready after {START_TIMEOUT_S} s: {error}")
        time.sleep(1)  # the script has no right to watch the pods


def apply_values(release: Release, record: Record) -> None:
    """Apply the users and policies. A node's certificate can also create the first user."""
    wait_for_nodes(release)
    url = format_url(release, TLS / "ca.pem", TLS / "node-1.pem", TLS / "node-1.key")
    cluster, values = Cluster("--url", url), Values(SETUP)
    apply_revision(
        cluster, values, release.revision, release.prune, record.history, record.save_history
    )


def main(is_setup: bool) -> None:
    os.umask(0o077)
    release = Release(**json.loads((SETUP / "release.json").read_text()))
    record = Record(release)
    authority = TlsSecret(release, "authority", "ca")
    revocations = TlsSecret(release, "revocations", "crl")  # replaces the authority's copy
    nodes = [TlsSecret(release, f"node-{n}", f"node-{n}") for n in range(1, release.slots + 1)]
    users = [TlsSecret(release, f"user-{name}", name) for name in Values(SETUP).users]
    prepare_authority(authority, [revocations, *nodes, *users], is_setup)
    revoke_keys(nodes + users, record)
    for secret in (authority, revocations):
        secret.save(secret.read_files(), record.metadata)

    def select_files(secret: TlsSecret) -> dict[str, bytes]:
        is_ours = secret.is_revoked or not release.has_cert_manager
        return secret.read_files() if is_ours else {}

    raftd_tls("renew", "--days", release.days)
    for secret in nodes:
        secret.save(select_files(secret), record.metadata)
    record.save_secrets([authority, revocations, *nodes], nodes + users)
    if is_setup:
        apply_values(release, record)
    # Only now can an application start: until the first user exists, it would have all rights.
    url = format_url(release, *(f"{CREDENTIALS}/{key}" for key in ("ca.crt", "tls.crt", "tls.key")))
    if not is_setup:
        users = [each for each in users if each.read("RAFTD_URL") or each.name in record.metadata]
    for secret in users:
        exists = (TLS / f"{secret.stem}.key").exists()
        if secret.is_revoked or not exists:
            raftd_tls("client", secret.stem, "--days", release.days, *["--renew"] * exists)
        data = select_files(secret) | {"RAFTD_URL": f"{url}&user={secret.stem}".encode()}
        secret.save(data, record.metadata)
    record.save_secrets(users, nodes + users)


if __name__ == "__main__":
    main(is_setup=sys.argv[1] == "setup")
