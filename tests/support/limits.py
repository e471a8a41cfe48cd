"""How long a test waits for a process or a condition."""

HANG_SECONDS = 400
"""Only a hang may reach this, even on a slow and busy machine. No test should need more than a
fifth of it, and the summary lists those that did. It is below pytest's own timeout, which ends the
whole run.
"""

NEVER_SECONDS = 2 * HANG_SECONDS
"""For a timer that must not fire during a test. A wait that depends on it fails as a hang."""
