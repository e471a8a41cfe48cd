"""Each system that cannot start the sandbox is told its own remedy."""

import pytest

from fedcore_studies.sandbox.remedies import find_remedy

DENIED = "bwrap: No permissions to create new namespace"
APPARMOR = "proc/sys/kernel/apparmor_restrict_unprivileged_userns"


@pytest.mark.parametrize(
    ("error", "files", "advice"),
    [
        ("bwrap: Unknown option --disable-userns", {".dockerenv": ""}, "conda-forge"),
        ("ModuleNotFoundError: No module named 'fedcore'", {APPARMOR: "1"}, "sandbox.read"),
        ("bwrap: execvp /opt/python: No such file or directory", {}, "sandbox.read"),
        (DENIED, {"proc/sys/user/max_user_namespaces": "0"}, "user.max_user_namespaces"),
        (DENIED, {"proc/sys/kernel/unprivileged_userns_clone": "0"}, "userns_clone to 1"),
        (DENIED, {APPARMOR: "1"}, "AppArmor"),
        (DENIED, {APPARMOR: "0"}, "RestrictNamespaces"),
        (DENIED, {".dockerenv": ""}, "systempaths=unconfined"),
        (DENIED, {".dockerenv": "", APPARMOR: "1"}, "unconfined; load an AppArmor"),
        (DENIED, {"run/.containerenv": ""}, "unmask=ALL"),
    ],
)
def test_the_remedy_fits_the_system(tmp_path, error, files, advice):
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{content}\n")
    assert advice in find_remedy(error, {}, tmp_path)
