"""The replicated sessions of connections and clients, and their waits for jobs."""
