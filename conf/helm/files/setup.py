"""Issue the certificates of a release, and apply its users and policies.

    setup.py setup    after each installation, upgrade and rollback
    setup.py renew    periodically: only renew the certificates

The script copies the Secrets to files, runs `raftd` commands on them, and copies the results back.
The Secrets do not belong to Helm, so they outlive the release, as its volumes do. An existing
authority is never replaced. A renewal keeps each key, unless its Secret has the annotation
`raftd/revoke`. The revocation list has a Secret of its own, so that restoring an old copy of the
authority does not admit a revoked key again.
"""

from __future__ import annotations

import json
import os
import socket
import ssl
import subprocess
import sys
import time
from base64 import b64decode, b64encode
from http import HTTPStatus
from pathlib import Path
from typing import Any, NamedTuple
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from cryptography import x509
from cryptography.exceptions import InvalidSignature

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
SETUP = Path("/setup")
TLS = Path("/tls")
#: The directory at which applications mount their Secret.
CREDENTIALS = "/run/secrets/raftd"
CLIENT_PORT = 11301
REVOKE = "raftd/revoke"
#: The exit status of a dry run that has found changes.
HAS_CHANGES = 2
#: Seconds to wait for a ready node. The Job then retries.
START_TIMEOUT_S = 600


class Release(NamedTuple):
    """The values of the chart that this script needs."""

    name: str
    labels: dict[str, str]
    host: str
    slots: int
    days: int
    has_cert_manager: bool
    prunes: bool


class Secret:
    """A Secret that holds `STEM.pem`, and `STEM.key` if that is a certificate. It may not exist."""

    def __init__(self, release: Release, suffix: str, stem: str) -> None:
        self.name = f"{release.name}-{suffix}"
        self.stem = stem
        self._labels = release.labels
        self._files = {"tls.crt": TLS / f"{stem}.pem", "tls.key": TLS / f"{stem}.key"}
        if stem in ("ca", "crl"):
            self._files = (self._files if stem == "ca" else {}) | {"crl.pem": TLS / "crl.pem"}
        self._stored = self._request("GET")
        data = self._stored.get("data", {})
        self.has_files = bool(data.get(next(iter(self._files))))
        self.is_revoked = REVOKE in self._stored.get("metadata", {}).get("annotations", {})
        for key, path in self._files.items() if self.has_files else ():
            if key not in data:
                sys.exit(f"the Secret {self.name} lacks the key {key}")
            path.write_bytes(b64decode(data[key]))

    def read_files(self) -> dict[str, bytes]:
        files = {**self._files, "ca.crt": TLS / "ca.pem"}
        return {key: path.read_bytes() for key, path in files.items()}

    def is_signed_by(self, authority: x509.Certificate) -> bool:
        data = (TLS / f"{self.stem}.pem").read_bytes()
        if self.stem == "crl":
            key: Any = authority.public_key()
            return x509.load_pem_x509_crl(data).is_signature_valid(key)
        try:
            x509.load_pem_x509_certificate(data).verify_directly_issued_by(authority)
        except (ValueError, InvalidSignature):
            return False
        return True

    def save(self, data: dict[str, bytes]) -> None:
        """Store these keys. This fails if the Secret has changed, and the Job then starts again."""
        encoded = {key: b64encode(value).decode() for key, value in data.items()}
        if encoded.items() <= self._stored.get("data", {}).items():
            return
        metadata: dict[str, object] = {"name": self.name, "labels": self._labels}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": encoded}
        if self._stored:
            metadata["resourceVersion"] = self._stored["metadata"]["resourceVersion"]
            metadata["annotations"] = {REVOKE: None}
        # Unlike POST, this way to create a Secret can be limited to names. It conflicts with the
        # values of another pod, because that is another field manager.
        kind = "merge-patch+json" if self._stored else "apply-patch+yaml"
        self._stored = self._request("PATCH", secret, kind)
        print(f"saved the Secret {self.name}")

    def _request(self, method: str, body: object = None, kind: str = "json") -> dict[str, Any]:
        """Return the Secret after a request to Kubernetes, or {} if it does not exist."""
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
        server = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        path = f"namespaces/{(ACCOUNT / 'namespace').read_text()}/secrets/{self.name}"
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
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # older clusters lack key identifiers
        opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
        try:
            with opener.open(request, timeout=30) as response:
                return dict(json.load(response))
        except HTTPError as error:
            if method == "GET" and error.code == HTTPStatus.NOT_FOUND:
                return {}
            sys.exit(f"cannot access the Secret {self.name}: {error.read().decode()}")


def raftd(*arguments: object, is_quiet: bool = False) -> None:
    """Run a command, and exit if it fails."""
    result = subprocess.run(["raftd", *map(str, arguments)], capture_output=is_quiet, text=True)
    if result.returncode and not (result.returncode == HAS_CHANGES and "--dry-run" in arguments):
        sys.exit(result.stderr or result.returncode)


def raftd_tls(*arguments: object) -> None:
    raftd("tls", *arguments, "--config", SETUP / "raftd.yaml", "--directory", TLS, is_quiet=True)


def format_url(release: Release, ca: object, certificate: object, key: object) -> str:
    return f"raftds://{release.host}:{CLIENT_PORT}?ca={ca}&certificate={certificate}&key={key}"


def prepare_authority(authority: Secret, revocations: Secret, holders: list[Secret]) -> None:
    """Create the authority if this is a new cluster, and add the requested revocations."""
    problem, strays = "is missing", [item for item in (revocations, *holders) if item.has_files]
    if authority.has_files:
        certificate = x509.load_pem_x509_certificate((TLS / "ca.pem").read_bytes())
        problem = "has changed"
        strays = [secret for secret in strays if not secret.is_signed_by(certificate)]
    if strays:
        sys.exit(
            f"the Secret {authority.name} {problem}. Restore it or, to use a new authority, delete "
            f"these Secrets: {' '.join(secret.name for secret in strays)}"
        )
    if not authority.has_files:
        raftd_tls("init")
    if revoked := [TLS / f"{secret.stem}.pem" for secret in holders if secret.is_revoked]:
        raftd_tls("revoke", *revoked)
    authority.save(authority.read_files())
    revocations.save(revocations.read_files())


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


def apply_values(release: Release) -> None:
    """Apply the users and policies. A node's certificate can also create the first user."""
    url = format_url(release, TLS / "ca.pem", TLS / "node-1.pem", TLS / "node-1.key")
    options = ["--url", url, "--timeout", "60", *["--prune"] * release.prunes]
    files = {"user": SETUP / "users.json"}
    if json.loads((SETUP / "policies.json").read_text()):
        files["tube"] = SETUP / "policies.json"
    elif release.prunes:
        files["tube"] = TLS / "policies.json"
        files["tube"].write_text('{"default": null}')  # the command rejects an empty file
    if "tube" in files:  # an invalid policy must not leave the users changed
        raftd("tube", "apply", files["tube"], "--dry-run", *options, is_quiet=True)
    for kind, file in files.items():
        raftd(kind, "apply", file, *options)


def main(is_setup: bool) -> None:
    os.umask(0o077)
    release = Release(**json.loads((SETUP / "release.json").read_text()))
    names = json.loads((SETUP / "users.json").read_text())
    authority = Secret(release, "authority", "ca")
    revocations = Secret(release, "revocations", "crl")  # its file replaces that of the authority
    nodes = [Secret(release, f"node-{n}", f"node-{n}") for n in range(1, release.slots + 1)]
    users = [Secret(release, f"user-{name}", name) for name in names]
    prepare_authority(authority, revocations, nodes + users)

    def select_files(secret: Secret) -> dict[str, bytes]:
        is_ours = secret.is_revoked or not release.has_cert_manager
        return secret.read_files() if is_ours else {}

    raftd_tls("renew", "--days", release.days)
    for secret in nodes:
        secret.save(select_files(secret))
    if is_setup:
        wait_for_nodes(release)
        apply_values(release)
    # Only now can an application start: until the first user exists, it would have all rights.
    url = format_url(release, *(f"{CREDENTIALS}/{key}" for key in ("ca.crt", "tls.crt", "tls.key")))
    for secret in users:
        exists = (TLS / f"{secret.stem}.key").exists()
        if secret.is_revoked or not exists:
            raftd_tls("client", secret.stem, "--days", release.days, *["--renew"] * exists)
        if is_setup:
            secret.save(select_files(secret) | {"RAFTD_URL": f"{url}&user={secret.stem}".encode()})
        elif secret.has_files:
            secret.save(select_files(secret))


if __name__ == "__main__":
    main(is_setup=sys.argv[1] == "setup")
