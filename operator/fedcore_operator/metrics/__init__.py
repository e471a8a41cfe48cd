"""The operator's Prometheus metrics.

`catalogue` lists them. `counters` counts what this process does, `job_series` describes the jobs,
and `exposition` serves ``/metrics``.
"""
