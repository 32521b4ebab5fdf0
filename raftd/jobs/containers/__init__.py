"""Collections with bounded work per operation."""
