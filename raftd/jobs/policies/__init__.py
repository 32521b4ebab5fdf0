"""The enforcement of tube policies."""
