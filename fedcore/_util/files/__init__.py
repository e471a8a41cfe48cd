"""File helpers that several packages share.

`sync` writes files atomically and durably, `lock` locks them, `checksums` detects damage, and
`fingerprint` detects changes. `project` lists the files of a user's project, and `strict_model` is
the base model for hand-written YAML. `guarded_path` is for folders that untrusted code can write
to.
"""
