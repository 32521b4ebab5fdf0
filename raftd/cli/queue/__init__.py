"""Commands for tubes, schedules and workers. They are clients of a running cluster."""
