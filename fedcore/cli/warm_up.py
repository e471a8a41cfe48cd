"""Work that the fork server does once, on importing this module, instead of in each fork."""

from fedcore.version import build_version

build_version()  # reads all source files
