"""The record of a run: its directory, its events, and what is folded from them.

- `directory`: the files of a run, its lock, and which job may use it
- `event_log`, `event_tail`: write events.jsonl, and follow it
- `state`: the state of a run, folded from its events
- `summary`, `csv_tables`: summary.json, rounds.csv and updates.csv
- `object_storage`: a run in a bucket
- `trackers`: send each round's metrics to services such as TensorBoard

`fedcore.reporting` presents all this to people.
"""
