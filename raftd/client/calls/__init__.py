"""The requests behind the client methods, and the parsers of their replies."""
