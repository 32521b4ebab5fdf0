"""Replicated users, permission checks and the audit log."""
