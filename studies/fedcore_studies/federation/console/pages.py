"""The console's pages and forms.

A view takes the fields of its path and its form, and may block.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias
from urllib.parse import quote

from aiohttp import web

from fedcore._util.files.guarded_path import GuardedPath
from fedcore.protocol.run_files import RESULTS
from fedcore.shipping.archive import MAX_UNPACKED_BYTES
from fedcore_studies.federation.console.access import POLICY, SANDBOX, results_key
from fedcore_studies.federation.console.code import list_code
from fedcore_studies.federation.console.datasets import read_spent
from fedcore_studies.federation.console.job_description import describe_end
from fedcore_studies.federation.console.receipt import make_receipt, make_receipts
from fedcore_studies.federation.console.rendering import render
from fedcore_studies.federation.console.request import RequestStatus, SiteOverview, read_request
from fedcore_studies.federation.console.results import read_results
from fedcore_studies.federation.site.policy import SitePolicy
from fedcore_studies.federation.site.records import (
    MAX_MESSAGE_CHARS,
    OfferRecord,
    SiteRecord,
    StudyRecord,
)
from fedcore_studies.federation.site.withdrawal import WHAT_GOES

if TYPE_CHECKING:
    from fedcore_studies.federation.site.steward import Steward

Fields: TypeAlias = Mapping[str, str]
View: TypeAlias = Callable[[Fields], web.Response]

_SHOWN = {".html": "text/html", ".svg": "image/svg+xml", ".png": "image/png"}
"""Result files that open in the browser. Others are downloaded."""


class Pages:
    """The views of one site. They raise ValueError or OSError for `problem` to show."""

    def __init__(self, steward: Steward, policy_file: Path, secret: str) -> None:
        self._steward = steward
        self._policy_file = policy_file
        self._secret = secret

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
            ("GET", "/{secret}/requests/{job}/mapping", self._mapping_page),
            ("POST", "/{secret}/requests/{job}/mapping", self._save_mapping),
            ("GET", "/{secret}/requests/{job}/code/{digest}/{name:.+}", self._code_file),
            ("GET", "/{secret}/studies/{study}", self._study_page),
            ("POST", "/{secret}/studies/{study}", self._manage),
            ("GET", "/{secret}/datasets", self._datasets_page),
            ("GET", "/{secret}/history", self._history_page),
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
        overview = SiteOverview(self._steward, with_archive=False)
        requests = list(reversed(overview.requests.values()))
        response = self._page("requests", requests=requests, studies=overview.studies.values())
        if all(record.state == "ended" for record in overview.site.offered):
            response.headers["Refresh"] = "10"
        return response

    def _request_page(self, fields: Fields, error: str = "") -> web.Response:
        request = self._request(fields)
        record = request.record
        if record.state == "ended":
            if error:
                raise ValueError(error)
            return self._redirect(f"history/{record.id}")
        if request.should_request_trial:
            self._steward.request_trial(record.id)
        code = []
        code_problem = ""
        try:
            if request.job is not None:
                code = list(list_code(self._steward.code(record.id)))
        except ValueError as problem:
            code_problem = str(problem)
        changes = (
            self._find_changes(request.study.record, record) if request.needs_consent else None
        )
        response = self._page(
            "request",
            error,
            changes=changes,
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
            self._carry_out(request, fields)
        except ValueError as error:
            return self._request_page(fields, str(error))
        return self._redirect(f"requests/{request.record.id}")

    def _carry_out(self, request: RequestStatus, fields: Fields) -> None:
        steward = self._steward
        record = request.record
        by = fields.get("by", "")
        version = fields.get("version", "")
        match fields.get("action"):
            case "try":
                steward.request_trial(record.id)
            case "review":
                if "reviewed" not in fields:
                    raise ValueError("confirm that you have reviewed the code")
                steward.review(record.id, version, by)
            case "approve":
                if not request.can_approve:
                    raise ValueError("this request cannot be approved at the moment; read it again")
                if request.needs_fingerprint and "compared" not in fields:
                    raise ValueError("confirm that your partners see the same fingerprint")
                if "reviewed" in fields:
                    steward.review(record.id, version, by)
                steward.approve(
                    record.id,
                    version,
                    by,
                    metrics="metrics" in fields or not record.decides_study,
                    comparison="comparison" in fields,
                    ask_each="ask_each" in fields,
                    force="force" in fields,
                )
            case _:
                raise web.HTTPBadRequest

    def _message_page(self, fields: Fields, error: str = "") -> web.Response:
        return self._page("message", error, request=self._request(fields), form=fields)

    def _send_message(self, fields: Fields) -> web.Response:
        request = self._request(fields)
        record = request.record
        by = fields.get("by", "")
        text = fields.get("text", "")
        try:
            if fields["action"] == "decline":
                self._steward.decline(request.declined_subject, by, text)
            else:
                self._steward.tell(record.id, by, text)
        except ValueError as error:
            return self._message_page(fields, str(error))
        return self._redirect(f"requests/{record.id}")

    def _mapping_page(self, fields: Fields) -> web.Response:
        from fedcore_studies.federation.console.mapping_form import MappingForm  # needs polars

        request = self._request(fields)
        table = MappingForm(self._steward.vault, request.record)
        return self._page("mapping", request=request, table=table, form=fields)

    def _save_mapping(self, fields: Fields) -> web.Response:
        from fedcore_studies.federation.console.mapping_form import MappingForm  # needs polars

        record = self._steward.record(fields["job"])
        text = MappingForm(self._steward.vault, record).read(fields)
        self._steward.save_mapping(record.id, fields.get("version", ""), fields.get("by", ""), text)
        return self._redirect(f"requests/{record.id}/mapping")

    def _code_file(self, fields: Fields) -> web.Response:
        files = {file.name: file.content for file in self._steward.code(fields["job"])}
        content = files.get(fields["name"])
        if (
            content is None
            or self._steward.job(fields["job"]).offer.code_sha256 != fields["digest"]
        ):
            raise ValueError(
                "the code has changed since it was shown to you; read the request again"
            )
        return _untrusted_file(fields["name"], content, None)

    # -- studies -----------------------------------------------------------------------------------

    def _study_page(self, fields: Fields, error: str = "") -> web.Response:
        record = self._steward.study(fields["study"])
        study = SiteOverview(self._steward).studies[record.id]
        changes = self._find_changes(record)
        receipts = make_receipts(self._steward, study.site, study.jobs)
        return self._page(
            "study", error, study=study, receipts=receipts, changes=changes, form=fields
        )

    def _manage(self, fields: Fields) -> web.Response:
        study_id = fields["study"]
        by = fields.get("by", "")
        try:
            match fields.get("action"):
                case "paused" | "resumed" | "refreshed" as action:
                    self._steward.manage(study_id, action, by)
                case "withdrew":
                    self._steward.decline(study_id, by, fields.get("text", ""))
                case _:
                    raise web.HTTPBadRequest
        except ValueError as error:
            return self._study_page(fields, str(error))
        return self._redirect(f"studies/{study_id}")

    # -- datasets and history ----------------------------------------------------------------------

    def _datasets_page(self, _: Fields) -> web.Response:
        datasets = SitePolicy.read(self._policy_file).datasets
        return self._page(
            "datasets",
            datasets=datasets,
            requests=self._list_jobs(),
            read_spent=partial(read_spent, self._steward.state_dir),
        )

    def _history_page(self, _: Fields) -> web.Response:
        return self._page("history", requests=self._list_jobs())

    def _list_jobs(self) -> list[RequestStatus]:
        """Return all jobs, the newest first."""
        requests = SiteOverview(self._steward).requests.values()
        return [request for request in reversed(requests) if request.job is not None]

    def _receipt_page(self, fields: Fields) -> web.Response:
        receipt = make_receipt(self._steward, fields["job"])
        job_id = receipt.request.job.id
        results = read_results(self._steward.state_dir, job_id)
        files = f"/{results_key(self._secret, job_id)}/results/{job_id}"
        return self._page("receipt", receipt=receipt, results=results, files=files)

    def _result_file(self, fields: Fields) -> web.Response:
        try:
            file = GuardedPath(self._steward.state_dir) / fields["job"] / RESULTS / fields["name"]
            content = file.read_bytes(MAX_UNPACKED_BYTES)
        except (OSError, ValueError):
            # Not for `problem`, whose links would give the secret to the holder of a results key.
            raise web.HTTPNotFound from None
        return _untrusted_file(fields["name"], content, _SHOWN.get(Path(fields["name"]).suffix))

    # -- shared by the views -----------------------------------------------------------------------

    def _find_changes(self, study: StudyRecord, record: OfferRecord | None = None) -> object:
        """Return `Steward.source_changes`, or the text of its error."""
        try:
            return self._steward.source_changes(study, record)
        except ValueError as problem:
            return str(problem)

    def _request(self, fields: Fields) -> RequestStatus:
        return read_request(self._steward, fields["job"])

    def _page(self, name: str, error: str = "", **values: Any) -> web.Response:
        site = self._steward.store.read_site(with_archive=False)
        text = render(
            f"{name}.html.j2",
            root=f"/{self._secret}",
            site=site or SiteRecord(site=""),
            stale=self._steward.store.find_write_problem(),
            error=error,
            describe_end=describe_end,
            max_message=MAX_MESSAGE_CHARS,
            what_goes=WHAT_GOES,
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
