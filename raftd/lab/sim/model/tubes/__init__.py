"""The models of what keeps a tube in use: its lease, and the sets that subscriptions share."""
