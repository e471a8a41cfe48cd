"""Work that the fork server does once, when it imports this module, instead of each of
its forks.
"""

from fedcore.version import build_version

build_version()  # reads all source files
