"""Rounds with slow disks."""
