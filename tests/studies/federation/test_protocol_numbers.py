"""A hub and a site with different versions of FedCore (core-a-comment-splits-the-federation)."""

import pytest

from fedcore.spec import Spec
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.version import build_version
from fedcore_studies.federation import offering
from fedcore_studies.federation.errors import ProtocolMismatchError
from fedcore_studies.federation.offers import MAX_REASON_CHARS
from fedcore_studies.federation.site.admission import check_protocol

CURVES = BUILT_IN_ANALYSES["curves"]
NEWER_CURVES = CURVES._replace(protocol=CURVES.protocol + 1)


@pytest.fixture(autouse=True)
def other_build_at_the_hub(monkeypatch):
    monkeypatch.setattr(offering, "_HUB_VERSION", "9.0+h1")


def offer(**task):
    workers = {"replicas": 1, "sites": [{"name": "a", "indexes": "0"}]}
    security = {"secureAggregation": {"mode": "off"}}
    spec = Spec.model_validate(
        {"rounds": 1, "task": task, "workers": workers, "security": security}
    )
    return offering.make_offer(
        spec, "a", answered=(), has_ended=False, uid="0", name="job", coordinator_key=""
    )


def refusal(offered):
    with pytest.raises(ProtocolMismatchError) as raised:
        check_protocol(offered)
    assert len(str(raised.value)) <= MAX_REASON_CHARS
    return str(raised.value)


def test_only_the_analysis_with_a_newer_protocol_is_refused(monkeypatch):
    with monkeypatch.context() as hub:
        hub.setitem(BUILT_IN_ANALYSES, "curves", NEWER_CURVES)
        offers = {name: offer(analysis=name) for name in BUILT_IN_ANALYSES}
    newer = offers.pop("curves")
    assert refusal(newer) == (
        f"curves has protocol {NEWER_CURVES.protocol} at the hub and protocol {CURVES.protocol} at "
        "the site; the site needs FedCore 9.0+h1"
    )
    assert newer.terms == offer(analysis="curves").terms, "an upgrade needs no new approval"
    for other in *offers.values(), offer(entrypoint="study:task"):
        check_protocol(other)


def test_a_newer_site_names_the_version_that_the_hub_needs(monkeypatch):
    older = offer(analysis="curves")
    monkeypatch.setitem(BUILT_IN_ANALYSES, "curves", NEWER_CURVES)
    assert refusal(older).endswith(f"the hub needs FedCore {build_version()}")


def test_a_site_that_lacks_an_analysis_names_the_version_that_it_needs():
    unknown = offer(analysis="curves").model_copy(
        update={"entrypoint": "fedcore_studies.analyses.new:task"}
    )
    assert refusal(unknown).endswith("the site needs FedCore 9.0+h1")
