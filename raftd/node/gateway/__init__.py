"""The path of local clients' commands to the log."""
