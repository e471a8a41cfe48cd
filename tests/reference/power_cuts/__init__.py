"""Kill a worker between its last step and the commit, and lose what it has not synced."""
