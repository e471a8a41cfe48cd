"""Stand in for ``fedcore`` in a shell script: `support.warm.serving` runs the command with the
streams of this process.
"""

import json
import os
import socket
import sys

if __name__ == "__main__":
    with socket.socket(socket.AF_UNIX) as server:
        server.connect(sys.argv[1])
        socket.send_fds(server, [b"\n"], [0, 1, 2])
        server.sendall(json.dumps([sys.argv[2:], os.getcwd(), dict(os.environ)]).encode() + b"\n")  # noqa: PTH109 - pathlib is slow to import
        sys.exit(int(server.recv(16)))
