"""A site keeps the namespaces of a gateway apart."""

from tests.studies.federation.site.agent.model import Job
from tests.studies.federation.site.agent.world import World, key


def test_reports_each_study_under_its_namespace():
    job = Job(namespace="heart")
    world = World()
    world.offer(job)
    world.approve(job)
    assert list(world.plan.reports[key(job.hub)].studies) == [f"heart/{job.terms.name}"]
