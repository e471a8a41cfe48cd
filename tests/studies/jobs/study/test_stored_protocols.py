from fedcore.spec import StudySpec
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore_studies.jobs.study.calls import StudyCall


def test_a_new_protocol_outdates_only_the_results_of_its_analysis(tmp_path, monkeypatch):
    def key(analysis):
        spec = {"task": {"analysis": analysis}}
        return StudyCall("local", tmp_path, StudySpec(), spec=spec, sites=["a"], inputs={})._key

    before = {name: key(name) for name in BUILT_IN_ANALYSES}
    curves = BUILT_IN_ANALYSES["curves"]
    monkeypatch.setitem(BUILT_IN_ANALYSES, "curves", curves._replace(protocol=curves.protocol + 1))
    assert [name for name in before if key(name) != before[name]] == ["curves"]
