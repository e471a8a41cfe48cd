"""A web server for a folder that needs a password.

In a pod: ``python private_index.py FOLDER PORT``.
"""

import base64
import sys
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

CANARY = "7f3kq9"
"""Part of the password that no encoding for a URL or a file changes."""
CREDENTIALS = {"username": "aws", "password": f'{CANARY} "a\\b" #@:/%'}


class PrivateHandler(SimpleHTTPRequestHandler):
    def do_GET(self):
        if (
            self.headers["Authorization"]
            == f"Basic {base64.b64encode(':'.join(CREDENTIALS.values()).encode()).decode()}"
        ):
            super().do_GET()
        else:
            self.send_error(401)


if __name__ == "__main__":
    ThreadingHTTPServer(
        ("", int(sys.argv[2])), partial(PrivateHandler, directory=sys.argv[1])
    ).serve_forever()
