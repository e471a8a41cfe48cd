"""Transferred bytes, slow or unreliable links, and compression."""
