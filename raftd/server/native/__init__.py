"""The listener of the client protocol."""
