"""The server side of the dashboard. Its browser code is in `web/page`."""
