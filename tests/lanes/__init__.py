"""Every test belongs to one lane, which `.ci/run` runs, or to one shard, which runs on demand."""
