"""The console's pages and forms.

A view takes the fields of its path and its form, and may block.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias
from urllib.parse import quote

from aiohttp import web

from fedcore._util.files.guarded_path import GuardedPath
from fedcore.federation.console.access import POLICY, SANDBOX, results_key
from fedcore.federation.console.code import list_code
from fedcore.federation.console.datasets import read_usage
from fedcore.federation.console.job_description import ALWAYS_LEAVES, LEVELS
from fedcore.federation.console.receipt import ACTIONS, make_receipt, used_offers
from fedcore.federation.console.rendering import render
from fedcore.federation.console.request import JobRequest
from fedcore.federation.console.results import read_results
from fedcore.federation.site.policy import SitePolicy
from fedcore.federation.site.records import Decisions, SiteRecord
from fedcore.federation.site.steward import MAX_MESSAGE_CHARS
from fedcore.protocol.run_files import RESULTS
from fedcore.shipping.archive import MAX_UNPACKED_BYTES

if TYPE_CHECKING:
    from fedcore.federation.site.steward import Steward

Fields: TypeAlias = Mapping[str, str]
View: TypeAlias = Callable[[Fields], web.Response]

_SHOWN = {".html": "text/html", ".svg": "image/svg+xml", ".png": "image/png"}
"""Result files that open in the browser. Others are downloaded."""
_SHARED = {
    "levels": LEVELS,
    "actions": ACTIONS,
    "always_leaves": ALWAYS_LEAVES,
    "max_message": MAX_MESSAGE_CHARS,
    "used": used_offers,
}


class Pages:
    """The views of one site. They raise ValueError or OSError for `problem` to show."""

    def __init__(self, steward: Steward, policy_file: Path, secret: str) -> None:
        self._steward, self._policy_file, self._secret = steward, policy_file, secret

    def routes(self) -> list[tuple[str, str, View]]:
        """Return the method, path and view of each route."""
        return [
            ("GET", "/{secret}", lambda _: self._redirect("")),
            ("GET", "/{secret}/", self._requests_page),
            (
                "GET",
                "/{secret}/style.css",
                lambda _: web.Response(text=render("style.css"), content_type="text/css"),
            ),
            ("GET", "/{secret}/requests/{job}", self._request_page),
            ("POST", "/{secret}/requests/{job}", self._decide),
            ("GET", "/{secret}/requests/{job}/{action:decline|tell}", self._message_page),
            ("POST", "/{secret}/requests/{job}/{action:decline|tell}", self._send_message),
            ("GET", "/{secret}/requests/{job}/code/{digest}/{name:.+}", self._code_file),
            ("GET", "/{secret}/datasets", self._datasets_page),
            (
                "GET",
                "/{secret}/history",
                lambda _: self._page("history", requests=self._requests()),
            ),
            ("GET", "/{secret}/history/{job}", self._receipt_page),
            ("GET", "/{results_key}/results/{job}/{name:.+}", self._result_file),
        ]

    def problem(self, error: Exception) -> web.Response:
        """Return a page with the error that has kept another page from being shown."""
        text = render(
            "problem.html.j2",
            root=f"/{self._secret}",
            site=SiteRecord(site=""),
            stale="",
            error=str(error),
        )
        return web.Response(text=text, content_type="text/html", status=HTTPStatus.CONFLICT)

    # -- requests ----------------------------------------------------------------------------------

    def _requests_page(self, _: Fields) -> web.Response:
        requests = [one for one in self._requests() if one.job.state != "ended"]
        response = self._page("requests", requests=requests)
        if not requests:
            response.headers["Refresh"] = "10"
        return response

    def _request_page(self, fields: Fields, error: str = "") -> web.Response:
        request = self._request(fields)
        job = request.job
        if job.state == "ended":
            if error:
                raise ValueError(error)
            return self._redirect(f"history/{job.id}")
        if request.should_request_trial:
            self._steward.request_trial(job.id)
        try:
            code, code_problem = list(list_code(self._steward.code(job.id))), ""
        except ValueError as problem:
            code, code_problem = [], str(problem)
        if fields.get("version") != job.version:  # a confirmation holds only for what was shown
            fields = {
                name: value
                for name, value in fields.items()
                if name not in {"reviewed", "compared"}
            }
        response = self._page(
            "request",
            error,
            request=request,
            form=fields,
            code=code,
            code_problem=code_problem,
        )
        if request.is_busy and not error:
            response.headers["Refresh"] = "2"
        return response

    def _decide(self, fields: Fields) -> web.Response:
        request = self._request(fields)
        try:
            self._record(request, fields)
        except ValueError as error:
            return self._request_page(fields, str(error))
        return self._redirect(f"requests/{request.job.id}")

    def _record(self, request: JobRequest, fields: Fields) -> None:
        steward, job, by, version = (
            self._steward,
            request.job,
            fields.get("by", ""),
            fields.get("version", ""),
        )
        match fields.get("action"):
            case "try":
                steward.request_trial(job.id)
            case "review":
                if "reviewed" not in fields:
                    raise ValueError("confirm that you have reviewed the code")
                steward.review(job.id, version, by)
            case "approve":
                if not request.can_approve:
                    raise ValueError("this request cannot be approved at the moment; read it again")
                if job.new_partners and "compared" not in fields:
                    raise ValueError("confirm that your partners see the same fingerprint")
                if "reviewed" in fields:
                    steward.review(job.id, version, by)
                steward.approve(
                    job.id,
                    version,
                    by,
                    metrics="metrics" in fields,
                    comparison="comparison" in fields,
                )
            case _:
                raise web.HTTPBadRequest

    def _message_page(self, fields: Fields, error: str = "") -> web.Response:
        return self._page("message", error, request=self._request(fields), form=fields)

    def _send_message(self, fields: Fields) -> web.Response:
        job = self._request(fields).job
        send = self._steward.decline if fields["action"] == "decline" else self._steward.tell
        try:
            send(job.id, fields.get("by", ""), fields.get("text", ""))
        except ValueError as error:
            return self._message_page(fields, str(error))
        return self._redirect(f"requests/{job.id}")

    def _code_file(self, fields: Fields) -> web.Response:
        files = {one.name: one.content for one in self._steward.code(fields["job"])}
        if (content := files.get(fields["name"])) is None or self._request(
            fields
        ).job.offer.code_sha256 != fields["digest"]:
            raise ValueError(
                "the code has changed since it was shown to you; read the request again"
            )
        return _untrusted_file(fields["name"], content, None)

    # -- datasets and history ----------------------------------------------------------------------

    def _datasets_page(self, _: Fields) -> web.Response:
        datasets, requests = SitePolicy.read(self._policy_file).datasets, self._requests()
        return self._page(
            "datasets",
            usages=[
                read_usage(self._steward.state_dir, name, one, requests)
                for name, one in datasets.items()
            ],
        )

    def _receipt_page(self, fields: Fields) -> web.Response:
        request = self._request(fields)
        job_id = request.job.id
        receipt, results = (
            make_receipt(self._steward, job_id),
            read_results(self._steward.state_dir, job_id),
        )
        files = f"/{results_key(self._secret, job_id)}/results/{job_id}"
        return self._page("receipt", request=request, receipt=receipt, results=results, files=files)

    def _result_file(self, fields: Fields) -> web.Response:
        try:
            file = GuardedPath(self._steward.state_dir) / fields["job"] / RESULTS / fields["name"]
            content = file.read_bytes(MAX_UNPACKED_BYTES)
        except (OSError, ValueError):
            # Not for `problem`, whose links would give the secret to the holder of a results key.
            raise web.HTTPNotFound from None
        return _untrusted_file(fields["name"], content, _SHOWN.get(Path(fields["name"]).suffix))

    # -- shared by the views -----------------------------------------------------------------------

    def _site(self) -> SiteRecord:
        return self._steward.store.read_site() or SiteRecord(site="")

    def _requests(self) -> list[JobRequest]:
        """Return all jobs, newest first."""
        site, decisions, now = self._site(), self._steward.store.read_decisions(), time.time()
        return [
            JobRequest(
                job, decisions.get(job.id, Decisions()), now, bool(site.hubs.get(job.hub.url))
            )
            for job in reversed(site.jobs)
        ]

    def _request(self, fields: Fields) -> JobRequest:
        job = self._steward.job(fields["job"])
        return JobRequest(
            job,
            self._steward.decisions(job.id),
            time.time(),
            bool(self._site().hubs.get(job.hub.url)),
        )

    def _page(self, name: str, error: str = "", **values: Any) -> web.Response:
        stale = self._steward.store.find_write_problem()
        text = render(
            f"{name}.html.j2",
            root=f"/{self._secret}",
            site=self._site(),
            stale=stale,
            error=error,
            **_SHARED,
            **values,
        )
        return web.Response(
            text=text,
            content_type="text/html",
            status=HTTPStatus.BAD_REQUEST if error else HTTPStatus.OK,
        )

    def _redirect(self, path: str) -> web.Response:
        return web.Response(
            status=HTTPStatus.SEE_OTHER, headers={"Location": f"/{self._secret}/{path}"}
        )


def _untrusted_file(name: str, content: bytes, shown_as: str | None) -> web.Response:
    disposition = (
        f"{'inline' if shown_as else 'attachment'}; "
        f"filename*=UTF-8''{quote(Path(name).name, errors='replace')}"
    )
    headers = {
        POLICY: SANDBOX,
        "Content-Disposition": disposition,
        "Referrer-Policy": "no-referrer",
    }
    return web.Response(
        body=content, content_type=shown_as or "application/octet-stream", headers=headers
    )
