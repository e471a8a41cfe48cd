"""A hub with its sites as real processes on loopback. tests/hub uses it too."""
