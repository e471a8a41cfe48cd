"""Invitations and replies: what they set up, and what is refused. tests/docs/test_study.py runs a job from them."""

import hashlib
import json
import shutil
from contextlib import chdir
from pathlib import Path

import numpy as np
import pytest
import yaml
from safetensors.numpy import save_file
from typer.testing import CliRunner

from fedcore.cli.init import init, templates
from fedcore.cli.site import app
from fedcore.coordinator.job_file import read_job_input
from fedcore.coordinator.startup import StartupError, open_initial
from fedcore.protocol.auth.keys import Challenger, public_text, read_site_key, show_fingerprint
from fedcore.sites.hub_directory import HubDirectory
from fedcore.sites.offers import Offer
from fedcore.sites.policy import read_policy
from fedcore.spec.loading import load_job
from fedcore.version import build_version
from support.tls import certificate_files

INVITE = ("invite", "study", "--address", "https://fl.example.org:8470", "--sites", "a,b,c")
JOIN = ("join", "../study.invitation")
OTHER_KEY = Challenger("a key for this test, and for no other").public


def site(*words, folder=".", code=0):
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
    said = site(*words, folder=folder, code=2)
    assert files() == before
    return said


def offer_to(name):
    spec = load_job(Path("hub/job.yaml")).spec
    return Offer.of(spec, next(one for one in spec.workers.sites if one.name == name), uid="0", name="study", coordinator_key="")


def edit(path, **changes):
    """Change a file as someone who knows its format would."""
    content = json.loads(Path(path).read_text()) | changes
    del content["fingerprint"]
    Path(path).write_text(json.dumps(content | {"fingerprint": show_fingerprint(json.dumps(content, sort_keys=True))}))


@pytest.fixture(autouse=True)
def _own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def replies():
    assert init("study", Path()) == 0
    site(*INVITE)
    for name in "abc":
        site(*JOIN, name, folder=name)
    return [f"{name}/{name}.reply" for name in "abc"]


def test_public_keys_get_into_the_job_and_private_ones_stay(replies):
    said = site("admit", *replies)
    keys = {index: public_text(read_site_key(Path(name, f"{name}.key"))) for index, name in enumerate("abc")}
    assert read_job_input(Path("hub/job.yaml")).job.spec.workers.site_keys == keys
    assert all(show_fingerprint(key) in said for key in keys.values())
    secrets = [path for path in files() if path.suffix == ".key"]
    assert [path.stat().st_mode & 0o777 for path in secrets] == [0o600] * 5
    for secret in secrets:
        line = max(secret.read_bytes().splitlines(), key=len)
        assert [path for path, content in files().items() if line in content] == [secret]
    assert read_policy(Path("a/site.yaml")).jobs[0].limits.min_epochs == 0.5
    (hub,) = read_policy(Path("a/site.yaml")).hubs
    assert (hub.key, hub.ca_file.read_text()) == (site("coordinator", "hub/token.key").strip(), Path("hub/ca.pem").read_text())
    assert HubDirectory(Path("hub")).coordinator_options()[1]["FEDCORE_PORT"] == "8470"


@pytest.mark.parametrize("template", templates())
def test_the_policy_allows_the_job_and_no_more(template):
    assert init("study", Path(), template) == 0
    site(*INVITE)
    site(*JOIN, "a", folder="a")
    rule, offer = read_policy(Path("a/site.yaml")).rule("study"), offer_to("a")
    assert (rule.approval, rule.check(offer, "code")) == ("once", [])
    assert rule.check(offer.model_copy(update={"rounds": offer.rounds + 1}), "code")
    assert bool(rule.check(offer.model_copy(update={"masked": False}), "code")) == offer.masked


def test_a_false_key_changes_the_fingerprint_or_is_noticed_by_its_owner(replies):
    site("admit", *replies)
    honest, key = offer_to("c"), public_text(read_site_key(Path("c/c.key")))
    assert honest.lists("c", key)
    assert {offer_to(name).cohort.fingerprint for name in "abc"} == {honest.cohort.fingerprint}
    a, b, c = honest.cohort.sites
    false = c.model_copy(update={"public_key": OTHER_KEY})
    for sites in ((a, b, false), (a, b, c, false), (a, b, c, false.model_copy(update={"name": "d"})), (a, b)):
        cohort = honest.cohort.model_copy(update={"sites": sites})
        assert cohort.fingerprint != honest.cohort.fingerprint
        assert not honest.model_copy(update={"cohort": cohort}).lists("c", key)


def test_an_update_keeps_the_keys_and_the_settings_of_a_site(replies):
    site("admit", *replies)
    policy = Path("a/site.yaml")
    policy.write_text(policy.read_text().replace("  approval: once\n", "  approval: each\n  clipNorm: 2\n"))
    before = files()
    site(*JOIN, "a", folder="a")
    site("admit", *replies)
    assert files() == before
    assert "pass --update" in refused(*INVITE)
    site(*INVITE, "--update", "--set", "spec.rounds=9")
    assert "pass --update" in refused(*JOIN, "a", folder="a")
    site(*JOIN, "a", "--update", "--reveal", "loss", "--data", "../study", folder="a")
    (rule,) = read_policy(policy).jobs
    assert (rule.limits.rounds, rule.clip_norm, rule.approval, read_policy(Path("a/site.yaml")).datasets[rule.dataset].path.resolve()) == (
        9,
        2,
        "each",
        Path("study").resolve(),
    )
    assert Path("a/site.yaml.old").read_bytes() == before[policy]
    assert all(files()[path] == content for path, content in before.items() if path.suffix in {".key", ".pem"})
    assert len(load_job(Path("hub/job.yaml")).spec.workers.site_keys) == 3
    site("admit", *replies)


def test_bad_invitations_are_refused(replies):
    file = Path("study.invitation")
    text = file.read_text()
    assert "is for a, b, c, not for d" in refused(*JOIN, "d", folder="d")
    assert "a.key is here already" in refused(*JOIN, "b", folder="a")
    assert "is not a FedCore invitation" in refused("join", replies[0], "a")
    assert "is not a FedCore invitation" in refused("join", "study/job.yaml", "a")
    for damaged in (text[:500], text.replace("8470", "8471")):
        file.write_text(damaged)
        assert "is damaged" in refused(*JOIN, "a", folder="d")
    file.write_text(text)
    edit(file, hubKey=OTHER_KEY)
    assert "has another key for https://fl.example.org:8470" in refused(*JOIN, "a", folder="a")
    edit(file, address="http://fl.example.org")
    assert "use https://" in refused(*JOIN, "a", folder="d")
    file.write_text(text)
    edit(file, fedcore="9.0", relay="new")
    assert f"written by FedCore 9.0; this is {build_version()}" in refused(*JOIN, "a", folder="d")


def test_bad_replies_are_refused(replies):
    assert "no reply from a, b, c" in refused("serve")
    site("admit", replies[0])
    site(*JOIN, "a", folder="stranger")
    assert "new key for a" in refused("admit", replies[1], "stranger/a.reply")
    assert "different keys for a" in refused("admit", "--replace", replies[0], "stranger/a.reply")
    site("admit", "--replace", "stranger/a.reply")
    Path("twin").mkdir()
    shutil.copy("stranger/a.key", "twin/b.key")
    site(*JOIN, "b", folder="twin")
    assert "have the same key" in refused("admit", "twin/b.reply")
    edit(replies[1], publicKey=OTHER_KEY)
    assert "is not signed" in refused("admit", replies[1])
    edit("study.invitation", address="https://elsewhere.example.org")
    site(*JOIN, "c", folder="misled")
    assert "answers an invitation that is not from hub" in refused("admit", "misled/c.reply")


@pytest.mark.parametrize(
    ("more", "message"),
    [
        (["--address", "http://fl.example.org"], "use https://"),
        (["--sites", ""], "has no sites"),
        (["--sites", "a,b"], "fewer than 3 sites"),
        (["--sites", "a,b,a"], 'the name "a"'),
        (["--hub-dir", "study"], "is not the directory of a hub"),
        (["--gateway-key", "ssh-rsa"], "is not a public key"),
        (["--ca-file", "ca.pem"], "needs --gateway-key"),
    ],
)
def test_mistakes_of_the_organizer_are_named(more, message):
    assert init("study", Path()) == 0
    assert message in refused(*INVITE, *more)


def test_a_gateway_can_be_the_hub(tmp_path):
    assert init("study", Path()) == 0
    authority = certificate_files(tmp_path / "gateway").ca
    site(*INVITE, "--gateway-key", OTHER_KEY, "--ca-file", str(authority))
    site(*JOIN, "a", folder="a")
    assert "no reply yet" in site("admit", "a/a.reply")
    (hub,) = read_policy(Path("a/site.yaml")).hubs
    assert (hub.key, hub.ca_file.read_text()) == (OTHER_KEY, authority.read_text())
    assert not list(Path("hub").glob("*.key"))
    assert "kubectl apply -f hub/job.yaml" in refused("serve")


def test_joining_a_statistics_job_sets_no_limit_that_many_columns_would_exceed():
    Path("study").mkdir()
    shutil.copy(Path(__file__).parents[2] / "examples/statistics.yaml", "study/job.yaml")
    job = yaml.safe_load(Path("study/job.yaml").read_text())
    Path("study/job.yaml").write_text(json.dumps(job | {"metadata": {"name": "study"}, "spec": job["spec"] | {"workers": {}}}))
    site(*INVITE)
    assert "not listed under methods" not in site(*JOIN, "a", folder="a")
    assert read_policy(Path("a/site.yaml")).rule("study").methods == {}


@pytest.mark.parametrize("change", ["metadata.name=study", "metadata.name=renamed", "spec.task.dataset=renamed"])
def test_a_privacy_budget_stays_with_its_data_whatever_a_later_job_is_called(replies, monkeypatch, change):
    monkeypatch.syspath_prepend(Path("study").absolute())
    Path("stays.csv").touch()
    site(*INVITE, "--update", "--set", "spec.privacy.epsilon=1")
    site(*JOIN, "a", "--data", "../stays.csv", "--update", folder="a")
    policy = yaml.safe_load(Path("a/site.yaml").read_text())
    policy["datasets"]["default"]["privacy"] = {"epsilon": 1}
    Path("a/site.yaml").write_text(yaml.safe_dump(policy))
    assert "disclosure   noisy" in site("check", "../hub/job.yaml", folder="a")
    site(*INVITE, "--update", "--set", change)
    invitation = f"../{load_job(Path('hub/job.yaml')).name}.invitation"
    why = "but may use only default" if "dataset" in change else "its disclosure level is aggregate, but only noisy is allowed"
    assert why in site("join", invitation, "a", "--data", "../stays.csv", "--update", folder="a")
    assert why in site("check", "../hub/job.yaml", folder="a", code=1)


def test_joining_sets_the_rules_of_a_dataset_only_as_told(replies, monkeypatch):
    monkeypatch.syspath_prepend(Path("study").absolute())
    site(*INVITE, "--update", "--set", "spec.task.disclosure=detailed", "--set", "spec.task.dataset=stays")
    assert "but only aggregate is allowed" in site(*JOIN, "a", "--person", "id", "--update", folder="a")
    assert "'noisy', 'aggregate' or 'detailed'" in refused(*JOIN, "a", "--allow", "all", "--update", folder="a")
    site(*JOIN, "a", "--allow", "detailed", "--update", folder="a")
    assert "stays; id identifies a person" in site("check", "../hub/job.yaml", folder="a")


def test_an_approval_covers_the_start_file(replies, tmp_path):
    start, offers = Path("study/start.safetensors"), []
    for value in (0.0, 1.0):
        save_file({"w": np.full(1, value)}, start)
        site(*INVITE, "--update", "--set", f"spec.task.initialWeights={start.name}")
        offers.append(offer_to("a"))
    assert offers[0].spec_sha256 != offers[1].spec_sha256
    assert offers[1].initial_weights == hashlib.sha256(start.read_bytes()).hexdigest()
    with pytest.raises(StartupError, match="but initialWeightsSha256 is"):
        open_initial(start, tmp_path, offers[0].initial_weights)
