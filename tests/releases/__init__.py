"""Data, programs and nodes of released versions, which must work with the current code.

`recorded` has the data of each release. Tests that run a release read it from the git
history, and are skipped in a shallow clone.
"""
