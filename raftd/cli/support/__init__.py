"""Options, argument types and output that commands share. It declares no commands."""
