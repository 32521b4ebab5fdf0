"""Commands for jobs. They are clients of a running cluster."""
