"""The Django application that provides the management command."""

from django.apps import AppConfig


class RaftdAppConfig(AppConfig):
    name = "raftd.django"
    label = "raftd"
