"""Encoding and decoding: single bytes, all positions of chunks, and limits."""
