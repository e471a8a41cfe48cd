"""Subclasses of `fedcore.engine.feature.Feature` that are too small for a package of their own.

Each module is independent. `fedcore.coordinator.assembly` selects them; the rest of the engine does
not import them.
"""
