"""Codecs: how an update is encoded on its way to the coordinator, for example with quantization.

Read `codec`, the interface, first. `registry` lists the codecs that a job can select.
"""
