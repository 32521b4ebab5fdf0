"""Code that the brokers for Celery, Dramatiq and Taskiq share."""
