"""When a node takes, installs and retains snapshots."""
