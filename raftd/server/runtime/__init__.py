"""Adapters for the reactor and the operating system."""
