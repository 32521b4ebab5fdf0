"""The HTTP server, its routing and its errors."""
