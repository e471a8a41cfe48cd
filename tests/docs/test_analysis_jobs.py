"""The guides' jobs for a hub, which the pages' sessions do not submit, fit their codebooks."""

import re

import pytest
import yaml

from fedcore.spec.models import FederatedJob
from fedcore_studies.analyses.study_report.results import create_analysis
from tests.cluster.places import REPOSITORY

pytestmark = pytest.mark.studies


@pytest.mark.parametrize("page", ["hub.md", "statistics.md"])
def test_a_site_can_create_the_analysis(page):
    text = (REPOSITORY / "docs/guides" / page).read_text(encoding="utf-8")
    (job,) = re.findall(r'```yaml title="\w+/job.yaml"\n(.*?)```', text, flags=re.DOTALL)
    spec = FederatedJob.model_validate(yaml.safe_load(job)).spec
    analysis = create_analysis(spec.task.analysis, spec.task_parameters)
    assert analysis.codebook == spec.study.codebook
