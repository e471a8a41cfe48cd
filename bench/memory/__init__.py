"""The peak memory of the coordinator and of workers."""
