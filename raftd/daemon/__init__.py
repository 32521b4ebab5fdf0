"""The process of a node: its options, its assembly and its signals."""
