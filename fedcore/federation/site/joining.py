"""Set up a site without editing YAML: its key, its reply to an invitation, and its policy.

Errors are raised as ValueError.
"""

from __future__ import annotations

import copy
import json
import shutil
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import yaml
from pydantic import ValidationError

from fedcore._util.files.sync import write_atomically
from fedcore._util.text import count, validation_message
from fedcore.analyses.tables import read_table
from fedcore.analyses.tables.table_format import find_format_file, read_format
from fedcore.federation.invitation import Reply
from fedcore.federation.site.policy import SitePolicy, locate_policy
from fedcore.protocol.auth.keys import create_site_key, read_site_key, show_fingerprint
from fedcore.spec.loading import load_settings

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

    from fedcore.federation.invitation import Invitation

_HEADER = (
    "# This site's datasets and limits. FedCore's docs/reference/site-policy.md explains all "
    "fields.\n"
)
_TABLES = {".csv", ".parquet"}


def join_federation(
    invitation: Invitation,
    name: str,
    file: Path,
    reviewers: Sequence[str] = (),
    *,
    replace: bool = False,
) -> Reply:
    """Add a hub to the policy in ``file``, and write the site's key, its reply and the hub's
    certificate authority beside it.

    An existing key and all other settings are kept. A hub that is known with another key is
    accepted only with ``replace``.
    """
    folder, key = file.parent, file.parent / f"{name}.key"
    if name not in invitation.sites:
        raise ValueError(f"the invitation is for {', '.join(invitation.sites)}, not for {name}")
    if not key.exists() and (other := next(folder.glob("*.key"), None)):
        raise ValueError(f"{other} is already here; use a separate folder for each site")
    # Name the file after its content, so that it never replaces another hub's certificate
    # authority.
    authority = (
        f"hub-{show_fingerprint(invitation.certificate_authority).replace(' ', '')[:16]}.pem"
    )
    hub = {"url": invitation.address, "key": invitation.hub_key} | (
        {"caFile": authority} if invitation.certificate_authority else {}
    )
    with _editing(file, create=True) as policy:
        hubs = {one["url"]: one for one in policy.get("hubs", ())}
        earlier = [
            url
            for url, one in hubs.items()
            if one != hub and (url == hub["url"] or one["key"] == hub["key"])
        ]
        if earlier and not replace:
            raise ValueError(
                f"{file} has a different key, address or certificate for {earlier[0]}; verify the "
                "invitation by phone, then pass --replace"
            )
        _keep_automatic_approvals(policy, hub["url"], earlier)
        policy["hubs"] = [one for url, one in hubs.items() if url not in {*earlier, hub["url"]}] + [
            hub
        ]
        if reviewers:
            policy["codeReviewers"] = _tidy(reviewers)
        _check(policy, file)
        create_site_key(key)
        reply = Reply.to(invitation, name, read_site_key(key))
        if invitation.certificate_authority:
            write_atomically(folder / authority, invitation.certificate_authority)
        write_atomically(folder / f"{name}.reply", reply.text())
    return reply


def _keep_automatic_approvals(
    policy: dict[str, Any], address: str, replaced: Sequence[str]
) -> None:
    """Tie each automatic approval to the hub that it was written for, before the hub at ``address``
    is added or replaces others.
    """
    addresses = [hub["url"] for hub in policy.get("hubs", ())]
    is_new_hub = not replaced and address not in addresses
    for rule in policy.get("jobs", ()):
        if rule.get("hub") in replaced:
            rule["hub"] = address
        elif is_new_hub and rule.get("approval") == "none" and rule.get("hub") is None:
            if not addresses:
                raise ValueError(
                    f"the rule for {rule['name']} has approval: none, but does not say for which "
                    "hub; set its field hub"
                )
            rule["hub"] = addresses[0]  # such a rule is valid only with a single hub


def set_reviewers(file: Path, reviewers: Sequence[str]) -> None:
    """Name the people who may approve code from a hub. With none, such code is refused."""
    with _editing(file) as policy:
        policy["codeReviewers"] = _tidy(reviewers)


def add_dataset(
    file: Path,
    name: str,
    path: Path | None,
    rules: Mapping[str, Any],
    table_format: Mapping[str, Any],
) -> str:
    """Add a dataset to a policy, or change the given rules of one.

    Return a description of the data.

    A table is read once, to check its format and the names of its columns. ``table_format`` is
    stored in the format file beside it.
    """
    with _editing(file) as policy:
        dataset = policy.setdefault("datasets", {}).setdefault(name, {})
        if path is not None and path.is_file() and dataset.get("path") and not table_format:
            earlier, now = find_format_file(file.parent / dataset["path"]), find_format_file(path)
            # Codes for missing values would silently become numbers.
            if earlier.exists() and not now.exists():
                raise ValueError(
                    f"the format in {earlier} would no longer apply; copy it to {now}, or pass "
                    "--format"
                )
        is_new_budget = "privacy" in rules and not dataset.get("privacy")
        dataset |= {} if path is None else {"path": str(path.absolute())}
        dataset |= {
            key: (dataset.get(key) or {}) | value if isinstance(value, dict) else value
            for key, value in rules.items()
        }
        if is_new_budget and dataset.get("person"):
            dataset["privacy"]["unit"] = "patient"
        checked = _check(policy, file).datasets[name]
        if (path := checked.path) is None or not path.exists():
            raise ValueError(
                f"the new dataset {name} needs a path" if path is None else f"{path} does not exist"
            )
        if not table_format and path.suffix.lower() not in _TABLES:
            return str(path)
        try:
            table = read_table(path, person=checked.person, **table_format)
        except ImportError as error:
            raise ValueError(str(error)) from None
        except (ValueError, OSError) as error:
            raise ValueError(
                f"{error}\nTo declare the table's format, repeat this command with --format "
                "KEY=VALUE"
            ) from None
        if missing := [
            column
            for column in (checked.person, *(checked.columns or ()))
            if column and column not in table.columns
        ]:
            raise ValueError(
                f"{path} has no column {', '.join(missing)}; its columns: "
                f"{', '.join(table.columns)}"
            )
        saved = (
            f"; its format is saved in {_write_format(path, table_format)}" if table_format else ""
        )
    offered = [
        column
        for column in (table.columns if checked.columns is None else checked.columns)
        if column != checked.person
    ]
    withheld = ", ".join(column for column in table.columns if column not in offered)
    columns = ", ".join(offered) + (f" and withholds {withheld}" if withheld else "")
    return (
        f"{path}, with {count(len(table), 'row', commas=True)}; for built-in analyses, it offers "
        f"the columns {columns}{saved}"
    )


def _write_format(path: Path, settings: Mapping[str, Any]) -> Path:
    target = path / "format.yaml" if path.is_dir() else find_format_file(path)
    merged = read_format(target if path.is_dir() else path, settings).model_dump(
        mode="json", by_alias=True, exclude_unset=True
    )
    if not path.is_dir() and target.stem == "format":  # other tables in the folder use that one
        target = path.with_name(f"{path.stem}.format.yaml")
    try:
        write_atomically(target, yaml.safe_dump(merged, sort_keys=False, allow_unicode=True))
    except OSError as error:
        advice = (
            "link or copy the table into a folder that you can write to, and name that path instead"
        )
        raise ValueError(
            f"cannot save the format in {target}: {error.strerror}; {advice}"
        ) from None
    return target


def _tidy(names: Sequence[str]) -> list[str]:
    return list(dict.fromkeys(" ".join(name.split()) for name in names))


@contextmanager
def _editing(file: Path, *, create: bool = False) -> Iterator[dict[str, Any]]:
    """Yield a policy as JSON values, and write it back if it has changed and is valid.

    The earlier file is kept, for its comments.
    """
    if not (create or file.exists()):
        raise ValueError(f"{file} does not exist; run fedcore site join first, or pass --policy")
    before = (
        load_settings(file, SitePolicy).model_dump(mode="json", by_alias=True, exclude_unset=True)
        if file.exists()
        else {}
    )
    try:
        yield (after := copy.deepcopy(before))
        _check(after, file)
        if after != before:
            if file.exists() and file.read_text("utf-8") != _dump(before):
                shutil.copy(file, file.with_name(f"{file.name}.old"))
            write_atomically(file, _dump(after))
    except OSError as error:
        raise ValueError(f"cannot write {error.filename or file}: {error.strerror}") from None


def _dump(policy: dict[str, Any]) -> str:
    return _HEADER + yaml.safe_dump(policy, allow_unicode=True)


def _check(policy: dict[str, Any], file: Path) -> SitePolicy:
    try:
        return locate_policy(
            SitePolicy.model_validate_json(json.dumps(policy), strict=False), file.absolute()
        )
    except ValidationError as error:
        problem = error.errors()[0]
        raise ValueError(
            f"{'.'.join(map(str, problem['loc'])) or file}: {validation_message(problem)}"
        ) from None
