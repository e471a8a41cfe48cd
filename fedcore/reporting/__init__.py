"""The outputs of a run: its directory, and the tables, summary and HTML report that are derived from its events.

Read `run_directory` for the files of a run, and `write_report` for how the events become a report. `trackers` sends each round's metrics to
services such as TensorBoard, and `views` shows a running job in a terminal or a notebook.
"""
