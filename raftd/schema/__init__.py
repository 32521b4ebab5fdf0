"""The structs that are stored in the log or sent to clients."""
