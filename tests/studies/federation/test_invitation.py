"""Invitations and replies: what they set up, and what is refused. tests/docs/test_study.py runs a
job from them.
"""

import json
import shutil
from contextlib import chdir
from pathlib import Path

import pytest
from typer.testing import CliRunner

from fedcore.cli.main import app
from fedcore.protocol.auth.keys import Challenger, public_text, read_site_key, show_fingerprint
from fedcore.protocol.auth.tokens import read_or_create_key
from fedcore.spec.loading import load_job
from fedcore.version import build_version
from fedcore_studies.federation.hub.directory import HubDirectory
from fedcore_studies.federation.invitation import Reply
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.policy import SitePolicy
from fedcore_studies.federation.site.settings import SiteSettings
from support.local_federation import write_project

INIT = ("hub", "init", "--address", "https://fl.example.org:8470", "--sites", "a,b,c")
JOIN = ("site", "join", "../federation.invitation")
ADMIT = ("admit",)
OTHER_KEY = Challenger("a key for this test, and for no other").public


def fedcore(*words, folder=".", code=0):
    Path(folder).mkdir(exist_ok=True)
    with chdir(folder):
        done = CliRunner().invoke(app, words, catch_exceptions=False)
    assert done.exit_code == code, done.output
    return done.output


def files():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def refused(*words, folder="."):
    """Return the error of a command, which must not have changed any file."""
    before = files()
    said = fedcore(*words, folder=folder, code=2)
    assert files() == before
    return said


def edit(path, **changes):
    """Change a file as someone who knows its format would."""
    content = json.loads(Path(path).read_text()) | changes
    del content["fingerprint"]
    Path(path).write_text(
        json.dumps(content | {"fingerprint": show_fingerprint(json.dumps(content, sort_keys=True))})
    )


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def replies():
    fedcore(*INIT)
    for name in "abc":
        fedcore(*JOIN, name, folder=name)
    return [f"{name}/{name}.reply" for name in "abc"]


def admitted():
    return HubDirectory(Path("hub")).read().keys


@pytest.mark.integration
def test_public_keys_reach_the_hub_and_private_ones_stay(replies):
    assert "no reply yet" in fedcore("sites")
    said = fedcore(*ADMIT, *replies)
    assert admitted() == {
        name: public_text(read_site_key(Path(name, f"{name}.key"))) for name in "abc"
    }
    assert all(show_fingerprint(key) in said for key in admitted().values())
    secrets = [path for path in files() if path.suffix == ".key"]
    assert [path.stat().st_mode & 0o777 for path in secrets] == [0o600] * 5
    for secret in secrets:
        line = max(secret.read_bytes().splitlines(), key=len)
        assert [path for path, content in files().items() if line in content] == [secret]
    (hub,) = SitePolicy.read(Path("a/site.yaml")).hubs
    assert (hub.key, hub.ca_file.read_text()) == (
        Challenger(read_or_create_key(Path("hub/keys/hub.key"))).public,
        Path("hub/ca.pem").read_text(),
    )


def test_a_false_key_changes_the_fingerprint_or_is_noticed_by_its_owner(replies):
    fedcore(*ADMIT, *replies)
    sites = [
        {"name": name, "indexes": str(index), "publicKey": key}
        for index, (name, key) in enumerate(admitted().items())
    ]
    spec = load_job(
        write_project(Path("study"), {"workers": {"replicas": 3, "sites": sites}}, {})
    ).spec
    offers = [
        Offer.of(spec, site, uid="0", name="study", coordinator_key="")
        for site in spec.workers.sites
    ]
    honest, key = offers[2], admitted()["c"]
    assert honest.lists("c", key)
    assert {offer.fingerprint for offer in offers} == {honest.fingerprint}
    a, b, c = honest.cohort.sites
    false = c.model_copy(update={"public_key": OTHER_KEY})
    for sites in (
        (a, b, false),
        (a, b, c, false),
        (a, b, c, false.model_copy(update={"name": "d"})),
        (a, b),
    ):
        cohort = honest.cohort.model_copy(update={"sites": sites})
        forged = honest.model_copy(update={"cohort": cohort})
        assert forged.fingerprint != honest.fingerprint
        assert not forged.lists("c", key)


@pytest.mark.integration
def test_joining_and_admitting_again_change_nothing(replies):
    fedcore(*ADMIT, *replies)
    before = files()
    fedcore(*JOIN, "a", folder="a")
    fedcore(*ADMIT, *replies)
    assert files() == before
    assert "already contains a hub" in refused(*INIT)
    assert "is not from other" in refused(*INIT, "--hub-dir", "other")


@pytest.mark.integration
def test_a_dataset_stays_with_its_hub(replies):
    def offered():
        policy = SitePolicy.read(Path("a/site.yaml"))
        return {hub.url: list(policy.offered_to(hub)) for hub in policy.hubs}

    Path("a/images").mkdir()
    fedcore("site", "add-dataset", "scans", "images", folder="a")
    fedcore("hub", "init", "--address", "https://other.example.org", "--sites", "a", folder="other")
    fedcore("site", "join", "../other/federation.invitation", "a", folder="a")
    assert offered() == {"https://fl.example.org:8470": ["scans"], "https://other.example.org": []}

    edit("federation.invitation", address="https://moved.example.org")
    fedcore(*JOIN, "a", "--replace", folder="a")
    assert offered() == {"https://moved.example.org": ["scans"], "https://other.example.org": []}


@pytest.mark.integration
def test_each_hub_knows_a_site_by_a_different_key(replies):
    """Otherwise one hub could relay the other's challenge, and use the answer there."""
    first = Reply.read(Path("a/a.reply")).public_key
    fedcore("hub", "init", "--address", "https://other.example.org", "--sites", "a", folder="other")
    fedcore("site", "join", "../other/federation.invitation", "a", folder="a")
    second = Reply.read(Path("a/a.reply")).public_key
    settings = SiteSettings(Path("a/a.key"), Path("a/site.yaml"), Path("a/site"))
    policy = settings.read_policy()
    assert first != second
    assert list(settings.read_public_keys(policy).values()) == [first, second]

    shutil.copy(settings.key, policy.hubs[1].site_key)
    assert "the same key" in fedcore("site", "run", folder="a", code=2)


@pytest.mark.integration
def test_sites_are_added_and_removed(replies):
    fedcore("invite", "d")
    fedcore(*JOIN, "d", folder="d")
    fedcore(*ADMIT, *replies, "d/d.reply")
    fedcore("revoke", "a")
    assert list(admitted()) == ["b", "c", "d"]
    assert "fedcore invite a" in refused(*ADMIT, replies[0])
    assert "is not a site" in refused("revoke", "e")
    fedcore("invite", "a")
    assert "a" not in admitted()
    fedcore(*ADMIT, replies[0])
    assert "a" in admitted()


@pytest.mark.integration
def test_bad_invitations_are_refused(replies):
    file = Path("federation.invitation")
    text = file.read_text()
    assert "is for a, b, c, not for d" in refused(*JOIN, "d", folder="d")
    assert "a.key is already here" in refused(*JOIN, "b", folder="a")
    assert "is not a FedCore invitation" in refused("site", "join", replies[0], "a")
    assert "is not a FedCore invitation" in refused("site", "join", "a/site.yaml", "a")
    for damaged in (text[:500], text.replace("8470", "8471")):
        file.write_text(damaged)
        assert "is damaged" in refused(*JOIN, "a", folder="d")
    file.write_text(text)
    edit(file, hubKey=OTHER_KEY)
    assert "then pass --replace" in refused(*JOIN, "a", folder="a")
    edit(file, address="http://fl.example.org")
    assert "use https://" in refused(*JOIN, "a", folder="d")
    file.write_text(text)
    edit(file, fedcore="9.0", novelty="new")
    assert f"written by FedCore 9.0; this is {build_version()}" in refused(*JOIN, "a", folder="d")


@pytest.mark.integration
def test_bad_replies_are_refused(replies):
    fedcore(*ADMIT, replies[0])
    fedcore(*JOIN, "a", folder="impostor")
    assert "new key for a" in refused(*ADMIT, replies[1], "impostor/a.reply")
    assert "different keys for a" in refused(*ADMIT, "--replace", replies[0], "impostor/a.reply")
    fedcore(*ADMIT, "--replace", "impostor/a.reply")
    assert "a key that was replaced" in refused(*ADMIT, "--replace", replies[0])
    Path("twin").mkdir()
    shutil.copy("impostor/a.key", "twin/b.key")
    fedcore(*JOIN, "b", folder="twin")
    assert "have the same key" in refused(*ADMIT, "twin/b.reply")
    edit(replies[1], publicKey=OTHER_KEY)
    assert "is not signed" in refused(*ADMIT, replies[1])
    edit("federation.invitation", address="https://elsewhere.example.org")
    fedcore(*JOIN, "c", folder="misled")
    assert "answers an invitation that is not from hub" in refused(*ADMIT, "misled/c.reply")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([*INIT, "--address", "http://fl.example.org"], "use https://"),
        ([*INIT, "--address", "https://fl.example.org/hub"], "use https://HOST:PORT"),
        ([*INIT, "--sites", ""], "at least one site"),
        ([*INIT, "--sites", "St. Elsewhere"], "invalid site name"),
        ([*INIT, "--sites", "a,b,a"], 'the name "a"'),
        ([*INIT, "--hub-dir", "notes"], "is not a hub directory"),
        (["hub", "serve"], "run fedcore hub init first"),
    ],
)
def test_mistakes_of_the_organizer_are_named(words, message):
    Path("notes").touch()
    assert message in refused(*words)
