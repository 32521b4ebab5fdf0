"""Commands for jobs, tubes and schedules. They are clients of a running cluster."""
