"""A hub and its sites, as real processes on loopback."""
