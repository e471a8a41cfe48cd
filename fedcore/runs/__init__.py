"""The record of a run: its directory, its events, and what is folded from them.

- `directory`, `locks`: create or open a run directory, which has one writer at a time
- `continuation`: which job may continue a run
- `event_log`, `event_reader`, `event_tail`: write events.jsonl, read it, and follow it
- `state`: the state of a run, folded from its events
- `summary`: summary.json
- `caveats`, `caveat_sentences`: the flaws of a result, in words
- `account`: the part of the summary that goes into a job's status
- `degradation`: whether the model has ended far worse than it began
- `csv_tables`, `csv_files`: the rows of rounds.csv and updates.csv, and their files
- `model_files`: model.safetensors and best.safetensors
- `worker_notes`: the warnings and errors of local workers, which are not events
- `object_storage`: a run in a bucket
- `trackers`: send each round's metrics to services such as TensorBoard

`fedcore.reporting` presents all this to people.
"""
