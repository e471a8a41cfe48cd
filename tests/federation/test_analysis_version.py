import shutil
from pathlib import Path

import fedcore
from fedcore.federation import analysis_version as module


def test_the_version_depends_on_the_sources_and_not_on_their_place(tmp_path, monkeypatch):
    version = module.analysis_version()
    for name in "analyses", "metrics":
        source = Path(fedcore.__file__).with_name(name)
        shutil.copytree(source, tmp_path / name, ignore=shutil.ignore_patterns("__pycache__"))
    monkeypatch.setattr(module, "__file__", str(tmp_path / "federation/analysis_version.py"))
    assert module.analysis_version.__wrapped__() == version
    (tmp_path / "analyses/tables/reading.py").write_text("# another build")
    assert module.analysis_version.__wrapped__() != version
