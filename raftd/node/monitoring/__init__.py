"""What a node observes about itself, its peers and its jobs."""
