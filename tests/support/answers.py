"""Ask whether a web server is ready."""

import ssl
import urllib.error
import urllib.request


def answers_ok(url: str, seconds: float, context: ssl.SSLContext | None = None) -> bool:
    """Return whether a GET request is answered with status 200 in that time."""
    try:
        with urllib.request.urlopen(url, timeout=seconds, context=context) as answer:
            return bool(answer.status == 200)
    except urllib.error.HTTPError as refusal:
        refusal.close()  # it holds the connection
        return False
    except OSError:
        return False
