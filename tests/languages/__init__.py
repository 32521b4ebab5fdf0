"""Tests of `conf/haproxy.cfg` and of the examples in `docs/languages.md`."""
