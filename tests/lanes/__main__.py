"""Print the names of the shards: ``python -m tests.lanes [COMMIT]``.

With a commit, print only those that test what has changed since then.
"""

import subprocess
import sys

from tests.lanes.table import SHARDS, shards_for


def changed_since(commit):
    """Return the files that differ from a commit, including uncommitted and untracked ones."""
    tracked = ["git", "diff", "--name-only", "--no-renames", commit, "--"]
    untracked = ["git", "ls-files", "--others", "--exclude-standard"]
    listing = subprocess.check_output(tracked) + subprocess.check_output(untracked)
    return listing.decode().splitlines()


if __name__ == "__main__":
    try:
        shards = shards_for(changed_since(sys.argv[1])) if sys.argv[1:] else SHARDS
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)  # git has said why
    for shard in shards:
        print(shard.name)
