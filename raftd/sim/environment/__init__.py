"""Simulated time, disks, networks and processes."""
