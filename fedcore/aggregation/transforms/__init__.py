"""Transforms: changes to an update or to its weight before it is aggregated, such as clipping.

Read `transform`, the interface, first. `registry` lists the transforms that a job can select.
"""
