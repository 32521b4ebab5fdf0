"""A PostgreSQL server, optionally with a synchronous standby."""

import os
import pwd
import shutil
import signal
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

from raftd.lab.bench.loaders.postgresql import SCHEMA, USER, PostgresqlConnection
from raftd.lab.bench.servers.base import (
    HOST,
    ExternalServer,
    find_program,
    find_version,
    parse_version,
    run_program,
)
from raftd.lab.bench.servers.processes import ProcessGroup
from raftd.lab.secure_cluster import CLIENT_NAME
from raftd.testing.local_cluster import free_ports

_SETTINGS = f"""
listen_addresses = '{HOST}'
unix_socket_directories = ''
fsync = on
synchronous_commit = on
max_connections = 1000
shared_buffers = 512MB
max_wal_size = 8GB
# Always use the indexes, although a new queue table is small and has no statistics.
enable_seqscan = off
enable_bitmapscan = off
plan_cache_mode = force_generic_plan
jit = off
"""
#: Superuser logins are not allowed, because any local user can connect without a password.
_ACCESS = f"host postgres,replication {USER} {HOST}/32 trust\n"
_TLS_SETTINGS = """
ssl = on
ssl_ca_file = '../tls/ca.pem'
ssl_cert_file = '../tls/node-1.pem'
ssl_key_file = '../tls/node-1.key'
"""
_TLS_ACCESS = f"hostssl postgres,replication {USER} {HOST}/32 cert map=certificates\n"
_TLS_USERS = f'certificates "{CLIENT_NAME}" {USER}\n'
_CREATE_USER = f"CREATE USER {USER} REPLICATION; CREATE SCHEMA AUTHORIZATION {USER}\n"


class PostgresqlServer(ExternalServer):
    """A primary with one table per tube. With `standby`, each commit waits for a standby."""

    protocol = "postgresql"

    def __init__(self, data: Path | None, standby: bool = False, use_tls: bool = False) -> None:
        super().__init__(data, use_tls)
        self._has_standby = standby
        self.durability = (
            "synced to disk on the primary and the standby; no automatic failover"
            if standby
            else "synced to disk on its only node"
        )

    def _start(self, directory: Path, stack: ExitStack) -> None:
        postgres = _find_postgres()
        variant = ", sync standby" if self._has_standby else ""
        self.name = f"PostgreSQL {find_version(postgres)}{variant}"
        self._set_up_tls(directory, 1)
        port, standby_port = free_ports(2)
        self.addresses = [(HOST, port)]
        account = _assign_owner(directory)
        run = partial(run_program, cwd=directory, **account)

        run(postgres.with_name("initdb"), "--no-locale", "primary")
        run(postgres, "--single", "-D", "primary", "postgres", input=_CREATE_USER)
        self._configure(directory / "primary")
        # SIGKILL would leave shared memory segments behind.
        self._group = stack.enter_context(ProcessGroup(self.name, directory, signal.SIGQUIT))
        self._group.start(postgres, "-D", "primary", "-p", str(port), **account)
        self._wait_until(lambda: self._query("SELECT 1"), "the primary")

        if self._has_standby:
            run(
                postgres.with_name("pg_basebackup"),
                f"--dbname=hostaddr={HOST} port={port} user={USER} {self._format_tls()}",
                *("--pgdata=standby", "--write-recovery-conf", "--checkpoint=fast"),
                *("--slot=standby", "--create-slot"),
            )
            self._group.start(postgres, "-D", "standby", "-p", str(standby_port), **account)
            self._wait_until(
                lambda: self._query("SELECT 1 FROM pg_replication_slots WHERE active"),
                "the standby",
            )

    def _configure(self, primary: Path) -> None:
        settings = _SETTINGS + (_TLS_SETTINGS if self.tls else "")
        standbys = "synchronous_standby_names = '*'\n" if self._has_standby else ""
        (primary / "postgresql.conf").write_text(settings + standbys)
        (primary / "pg_hba.conf").write_text(_TLS_ACCESS if self.tls else _ACCESS)
        (primary / "pg_ident.conf").write_text(_TLS_USERS)

    def _format_tls(self) -> str:
        """Return the TLS parameters for the standby's connection to the primary."""
        if self.tls is None:
            return ""
        ca, certificate, key = self.tls
        return (
            f"host=localhost sslmode=verify-full sslrootcert='{ca}' sslcert='{certificate}' "
            f"sslkey='{key}'"
        )

    def prepare(self, tube: str) -> None:
        self._query(SCHEMA.format(tube=tube))

    def fill(self, tube: str, jobs: int, body: bytes) -> None:
        super().fill(tube, jobs, body)
        # Otherwise, autovacuum could do this work during the measurement.
        self._query(f'VACUUM ANALYZE "{tube}"')

    def count_jobs(self, tube: str) -> int:
        return int(self._query(f'SELECT count(*) FROM "{tube}"')[0])

    def _query(self, sql: str) -> list[bytes]:
        with closing(PostgresqlConnection(self.addresses[0], "", b"", self.tls)) as connection:
            return connection.query(sql)


def _find_postgres() -> Path:
    """Find `postgres` on PATH, or else the newest Debian installation. Raises NotInstalled."""
    packaged = [str(path) for path in Path("/usr/lib/postgresql").glob("*/bin/postgres")]
    program = shutil.which("postgres") or max(packaged, key=parse_version, default="postgres")
    return Path(find_program(program, "postgresql")).resolve()


def _assign_owner(directory: Path) -> dict[str, Any]:
    """Give `directory` and its files to the server's user, and return the arguments for Popen.

    PostgreSQL cannot run as root. If the current user is root, the server runs as `nobody`.
    """
    if os.geteuid() != 0:
        return {}
    account = pwd.getpwnam("nobody")
    for path in (directory, *directory.rglob("*")):
        os.chown(path, account.pw_uid, account.pw_gid)
    return {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []}
