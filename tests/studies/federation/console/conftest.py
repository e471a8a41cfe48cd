import pytest

from tests.studies.federation.console.served import ServedSite


@pytest.fixture
def site(tmp_path):
    served = ServedSite(tmp_path)
    yield served
    served.console.close()
    served.close()
