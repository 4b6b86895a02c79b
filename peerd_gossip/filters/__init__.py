"""Bloom filters, and the index that finds the members that may hold a key."""
