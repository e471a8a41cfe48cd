"""The formats of a state directory, and the way from each to the newest.

- `migration`: find a directory's format, and rewrite its files
- `format_1`: what turns format 1 into format 2

Format 3 has added ``format.json``, and the number in a script's state. Format 4 has added the
script's own variables and its position. Only the script's process can read that state; see
`fedcore.integrations.scripts.script_side.earlier_states`.
"""

STATE_FORMAT = 4
"""Raise it with any change of what a state directory stores. Formats 1 and 2 state no number."""
