"""The documents: generated reference pages, and examples that run as tests."""
