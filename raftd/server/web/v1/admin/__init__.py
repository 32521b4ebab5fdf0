"""Endpoints that administer the cluster: its members, its workers, its users and its backups."""
