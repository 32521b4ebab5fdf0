"""The state machine: single entries, and random entries compared with a simple model."""
