"""The I/O of the blocking, asyncio and Twisted clients."""
