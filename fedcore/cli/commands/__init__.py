"""The declarations of the commands, with a module for each section of ``fedcore --help``.

A command imports what it needs only when it runs, so that ``fedcore --help`` is fast.
"""
