"""The functions that apply commands and operations to the queue."""
