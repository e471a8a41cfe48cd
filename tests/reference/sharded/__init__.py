"""A site that shards its model with FSDP2, against the same job without sharding."""
