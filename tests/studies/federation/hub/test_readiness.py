import pytest

from fedcore.spec.loading import check_draft, read_job
from fedcore_studies.federation.hub.jobs import HubJobStatus
from fedcore_studies.federation.hub.readiness import Readiness
from fedcore_studies.federation.standing import SiteAnswer
from fedcore_studies.jobs.preparation import assign_sites
from support.local_federation import write_project

PLAIN = {"security": {"secureAggregation": {"mode": "off"}}}


@pytest.mark.parametrize(
    ("trainers", "validators", "more", "starts", "continues", "obstacle"),
    [
        pytest.param("ready " * 3, "", {}, True, True, "", id="all are ready"),
        pytest.param("ready ready away", "", {}, False, False, "", id="one is away"),
        pytest.param(
            "ready " * 3 + "declined",
            "",
            {"quorum": {"percent": 75}},
            False,
            False,
            "needs all",
            id="a sum of four needs all",
        ),
        pytest.param(
            "ready " * 3 + "refused", "", PLAIN, True, True, "", id="a plain job needs its quorum"
        ),
        pytest.param(
            "ready " * 5 + "declined", "", {}, True, True, "", id="five of six are enough"
        ),
        pytest.param(
            "ready " * 5 + "removed", "", {}, True, True, "", id="a removed site is not awaited"
        ),
        pytest.param(
            "ready " * 5 + "waiting", "", {}, False, True, "", id="a quorum waits for the undecided"
        ),
        pytest.param(
            "ready declined " * 3, "", {}, False, False, "needs 5 of 6", id="too many decline"
        ),
        pytest.param(
            "ready " * 3, "waiting", {}, False, False, "", id="a validation site is awaited"
        ),
        pytest.param("ready " * 3, "declined", {}, True, True, "", id="unless it declines"),
        pytest.param(
            "ready " * 3,
            "declined",
            {"evaluation": {"metric": "test_loss"}},
            False,
            False,
            "test_loss",
            id="and is not needed",
        ),
    ],
)
def test_readiness(tmp_path, trainers, validators, more, starts, continues, obstacle):
    states = dict(zip("abcdefg", f"{trainers} {validators}".split(), strict=False))
    draft = read_job(write_project(tmp_path / "study", more, {}))
    assign_sites(draft, states, validation_sites=list(states)[len(trainers.split()) :])
    status = HubJobStatus(
        answers={
            name: SiteAnswer(state="ready" if one in {"away", "removed"} else one)
            for name, one in states.items()
        }
    )
    members, connected = (
        [name for name, one in states.items() if one != gone] for gone in ("removed", "away")
    )
    readiness = Readiness.of(check_draft(draft).spec, status, members, connected)
    assert (readiness.can_start, readiness.can_continue, bool(readiness.obstacle)) == (
        starts,
        continues,
        bool(obstacle),
    )
    assert obstacle in readiness.obstacle
