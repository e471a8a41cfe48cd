"""What the workers and the coordinator of typical jobs exchange, stored to guard `PROTOCOL`.

Both sides of one build always agree, so no other test notices when a message changes its meaning.
``make golden`` records the exchanges again.
"""
