"""A single-process cluster simulator with a virtual clock, network and disks."""
