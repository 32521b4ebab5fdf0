"""Options, argument types, output and errors that commands share. It declares no commands."""
