"""Exceptions of object storage.

Exception
└── BucketError                 the location cannot be used; trying again does not help
    ├── BucketUnavailableError  requests have failed for too long; a restart may succeed
    ├── PrefixInUseError        it contains something that the job cannot continue
    └── SupersededError         another coordinator has taken over the run
"""


class BucketError(Exception):
    """The location cannot be used; the message says why and what to do."""


class BucketUnavailableError(BucketError):
    """Requests have failed for too long. The run can be continued when the store is back."""


class PrefixInUseError(BucketError):
    """The location contains a run that the job cannot continue, or unknown objects.

    A restart does not help.
    """


class SupersededError(BucketError):
    """Another coordinator has taken over the run, so this one must not write anymore."""
