"""What the benchmarks share: starting jobs, summarizing figures, and common options."""
