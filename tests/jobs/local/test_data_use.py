"""``fedcore run --data`` is refused if the script would train on other data."""

import pytest

from fedcore.jobs.local.plan import _find_ignored_data
from fedcore.spec.sections.task import TaskSpec


@pytest.mark.parametrize("data", ["sites/{index}", "sites/0"])
@pytest.mark.parametrize(
    ("arguments", "code", "is_refused"),
    [
        pytest.param([], "folder = 'sites/1'", True, id="a path in the script"),
        pytest.param(["--data-dir", "other"], "", True, id="another path as an argument"),
        pytest.param(["--data-dir={data}"], "", False, id="the placeholder"),
        pytest.param([], "os.environ['FEDCORE_DATA']", False, id="the variable"),
    ],
)
def test_a_script_must_be_able_to_learn_the_path(tmp_path, data, arguments, code, is_refused):
    (tmp_path / "train.py").write_text(code)
    task = TaskSpec.model_validate({"script": {"path": "train.py", "args": arguments}})
    problem = _find_ignored_data(task, tmp_path / data, tmp_path)
    assert ("would not learn the path of --data" in problem) == is_refused
    assert _find_ignored_data(task, None, tmp_path) == ""
