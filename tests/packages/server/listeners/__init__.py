"""Tests of the listeners, mostly over transports in memory."""
