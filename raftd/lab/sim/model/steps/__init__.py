"""Reference model of jobs with steps."""
