"""A study's request on a cluster. tests/e2e/test_gateway.py has a real one."""

import json
from datetime import UTC, datetime

from fedcore.spec import StudySpec
from fedcore.spec.federated_site import SiteStatus, StudyAnswer
from fedcore_studies.federation.standing import Standing
from fedcore_studies.jobs.kubernetes.sites import NamespaceSites
from fedcore_studies.jobs.kubernetes.studies import amend_request, read_study, request_study

TERMS = {"name": "heart", "dataset": "stays", "sites": ["a", "b"], "kinds": ["code"], "jobs": 5}
STUDY = StudySpec.model_validate({"terms": TERMS | {"until": "2999-01-01"}})


class Cluster:
    """Stands for kubectl, in a namespace with one site and at most one study."""

    namespace = "team"

    def __init__(self):
        self.http = self
        self.site = {"metadata": {"name": "a"}, "spec": {"publicKey": f"ed25519:{'a' * 43}="}}
        self.studies = []

    def items(self, path):
        objects = {"federatedsites": [self.site], "federatedstudies": self.studies}
        return objects.get(path.rpartition("/")[2], [])

    def run(self, verb, *_options, stdin):
        assert verb == ("replace" if self.studies else "create")
        study = json.loads(stdin)
        metadata = study["metadata"]
        metadata |= {"uid": "abc", "generation": metadata.get("generation", 0) + 1}
        self.studies = [study]
        return json.dumps(study)


def test_an_answer_counts_until_the_study_is_amended():
    cluster = Cluster()
    amend_request(cluster, STUDY)
    assert not cluster.studies
    uid = request_study(cluster, STUDY)
    assert request_study(cluster, STUDY) == uid

    answer = StudyAnswer(study="heart", request=uid, state="waiting", reason="age\nis missing")
    status = SiteStatus(last_seen=datetime.now(UTC), answers=[answer], jobs_left={"heart": 3})
    cluster.site["status"] = status.to_api()
    admitted, unknown = read_study(cluster, "heart").sites
    assert admitted.sentence == "a is pending: age is missing (3 jobs left)"
    assert unknown.standing is Standing.NOT_A_MEMBER
    assert NamespaceSites(cluster).sites()[0].studies == (f"study heart: {admitted.sentence}",)

    amend_request(cluster, STUDY.model_copy(update={"purpose": "Amended"}))
    assert read_study(cluster, "heart").sites[0].standing is Standing.UNANSWERED
