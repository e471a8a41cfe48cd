"""A hub with its sites as real processes on loopback. tests/federation/hub uses it too."""
