"""The settings of `with_django.py`."""

SECRET_KEY = "benchmark"
INSTALLED_APPS = ["raftd.django"]
TASKS = {"default": {"BACKEND": "raftd.django.RaftdBackend"}}
