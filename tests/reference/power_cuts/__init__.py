"""Cut the power of a worker or of the coordinator, which loses what it has not synced."""
