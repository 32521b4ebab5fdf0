"""The rows of the table. Each module has those of an interface in `ROWS`."""
