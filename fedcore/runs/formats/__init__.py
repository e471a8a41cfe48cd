"""The formats of a run directory, and the way from each to the newest.

- `migration`: find a run's format, read its files as the newest has them, and rewrite them
- `format_1`: what turns format 1 into format 2

Format 3 has added ``format.json`` and the folder ``ended``, and changed no file. Format 4 has only
added keys and events.
"""
