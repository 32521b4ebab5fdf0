"""A PostgreSQL server, optionally with a synchronous standby."""

from __future__ import annotations

import os
import pwd
import shutil
import signal
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

from raftd.bench.loaders.postgresql import SCHEMA, USER, PostgresqlConnection
from raftd.bench.processes import ProcessGroup
from raftd.bench.servers.base import (
    HOST,
    ExternalServer,
    find_program,
    find_version,
    parse_version,
    run_program,
)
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
_CREATE_USER = f"CREATE USER {USER} REPLICATION; CREATE SCHEMA AUTHORIZATION {USER}\n"


class PostgresqlServer(ExternalServer):
    """A primary with one table per tube. With `standby`, each commit waits for a standby."""

    protocol = "postgresql"

    def __init__(self, data: Path | None, standby: bool = False) -> None:
        super().__init__(data)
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
        port, standby_port = free_ports(2)
        self.addresses = [(HOST, port)]
        account = _assign_owner(directory)
        run = partial(run_program, cwd=directory, **account)

        run(postgres.with_name("initdb"), "--no-locale", "primary")
        run(postgres, "--single", "-D", "primary", "postgres", input=_CREATE_USER)
        standbys = "synchronous_standby_names = '*'\n" if self._has_standby else ""
        (directory / "primary/postgresql.conf").write_text(_SETTINGS + standbys)
        (directory / "primary/pg_hba.conf").write_text(_ACCESS)
        # SIGKILL would leave shared memory segments behind.
        self._group = stack.enter_context(ProcessGroup(self.name, directory, signal.SIGQUIT))
        self._group.start(postgres, "-D", "primary", "-p", str(port), **account)
        self._wait_until(lambda: self._query("SELECT 1"), "the primary")

        if self._has_standby:
            run(
                postgres.with_name("pg_basebackup"),
                f"--dbname=hostaddr={HOST} port={port} user={USER}",
                *("--pgdata=standby", "--write-recovery-conf", "--checkpoint=fast"),
                *("--slot=standby", "--create-slot"),
            )
            self._group.start(postgres, "-D", "standby", "-p", str(standby_port), **account)
            self._wait_until(
                lambda: self._query("SELECT 1 FROM pg_replication_slots WHERE active"),
                "the standby",
            )

    def prepare(self, tube: str) -> None:
        self._query(SCHEMA.format(tube=tube))

    def count_jobs(self, tube: str) -> int:
        return int(self._query(f'SELECT count(*) FROM "{tube}"')[0])

    def _query(self, sql: str) -> list[bytes]:
        with closing(PostgresqlConnection(self.addresses[0])) as connection:
            return connection.query(sql)


def _find_postgres() -> Path:
    """Find `postgres` on PATH, or else the newest Debian installation. Raises NotInstalled."""
    packaged = [str(path) for path in Path("/usr/lib/postgresql").glob("*/bin/postgres")]
    program = shutil.which("postgres") or max(packaged, key=parse_version, default="postgres")
    return Path(find_program(program, "postgresql")).resolve()


def _assign_owner(directory: Path) -> dict[str, Any]:
    """Make the server's user the owner of `directory`, and return the arguments for Popen.

    PostgreSQL cannot run as root. If the current user is root, the server runs as `nobody`.
    """
    if os.geteuid() != 0:
        return {}
    account = pwd.getpwnam("nobody")
    os.chown(directory, account.pw_uid, account.pw_gid)
    return {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []}
