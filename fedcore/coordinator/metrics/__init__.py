"""The coordinator's Prometheus metrics.

`catalogue` lists them. `counters` derives values from events, `gauges` reads them from the engine,
and `exposition` serves ``/metrics``.
"""
