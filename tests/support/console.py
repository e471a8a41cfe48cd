"""Use a site's console over HTTP, as a browser would.

``url`` is the address that ``fedcore site run`` prints.
"""

from __future__ import annotations

import http.client
import re
from contextlib import closing
from html import unescape
from typing import NamedTuple
from urllib.parse import urlencode, urljoin, urlsplit

from support.limits import HANG_SECONDS
from support.waiting import eventually


class ConsoleAnswer(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    html: str

    @property
    def text(self):
        """The page without its markup, on one line."""
        return " ".join(
            unescape(re.sub(r"<[^>]*>", " ", re.sub(r"</?(code|strong)>", "", self.html))).split()
        )


def fetch(url, path="", form=None, **headers):
    """Get a page, or post a form to it.

    Redirects are not followed. A header that is None is left out.
    """
    parts = urlsplit(urljoin(url, path))
    if form is not None:
        headers = {
            "Origin": f"http://{parts.netloc}",
            "Content-Type": "application/x-www-form-urlencoded",
            **headers,
        }
    # Unlike a browser, the system may not resolve names under localhost.
    headers = {"Host": parts.netloc, **headers}
    with closing(
        http.client.HTTPConnection("127.0.0.1", parts.port, timeout=HANG_SECONDS)
    ) as connection:
        method, body = ("GET", None) if form is None else ("POST", urlencode(form))
        connection.request(
            method,
            parts.path,
            body,
            {name: value for name, value in headers.items() if value is not None},
        )
        answer = connection.getresponse()
        return ConsoleAnswer(answer.status, answer.headers, answer.read().decode(errors="replace"))


def approve(url, job, by="Data Steward", *, comparison=False):
    """Wait until a job, given by its name or ID, can be approved, and approve it in one submit.

    Return the text of the request.

    This also approves code from the hub, for which ``by`` must be a code reviewer. A failed trial
    or a refusal fails the test.
    """
    page = None

    def is_offered():
        nonlocal page
        page = fetch(url, f"requests/{job}")
        assert not re.search(
            "The trial on your data failed|Your site refuses this job", page.text
        ), page.text
        return 'value="approve"' in page.html

    eventually(is_offered)
    ticked = {
        name: "on"
        for name in re.findall(r'type="checkbox" id="(\w+)"', page.html)
        if name not in {"ask_each", "force"} and (comparison or name != "comparison")
    }
    version = re.search(r'name="version" value="(\w+)"', page.html)[1]
    answer = fetch(
        url, f"requests/{job}", {"action": "approve", "by": by, "version": version, **ticked}
    )
    assert answer.status == 303, answer.text
    return page.text
