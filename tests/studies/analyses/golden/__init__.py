"""Golden requests, replies, refusals and results, which guard the protocols of the analyses.

``make golden`` records them. See docs/development/analyses.md.
"""
