"""Authentication of connections, and permission checks for reads."""
