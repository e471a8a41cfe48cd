"""What the coordinator and the workers share: messages, events, end reasons and seeds.

Read `messages` first, together with docs/reference/protocol.md. `events` defines the lines of a
run's events.jsonl. Of FedCore, this package imports only `fedcore._util`.

The subpackage `auth` has tokens, keys and certificates, and `run_files` names the files of a run
directory.
"""
