"""Scripts that would succeed with a wrong result are refused or warned, and similar ones are not.

Site 0 has data for the first weight only, and site 1 for the second. Both weights should become 1.
"""

import threading
from textwrap import indent

import numpy as np
import pytest

from fedcore.runs.caveats import describe_caveats
from fedcore.runs.locks import COORDINATOR_LOCK
from fedcore.runs.summary import RunSummary
from fedcore.tasks import WorkTerms
from support.caveats import workers_by_kind
from support.limits import HANG_SECONDS
from tests.reference.jobs import Faults, Scenario

pytest.importorskip("torch")

import torch

from fedcore.integrations.scripts.checks import loop_checks
from fedcore.integrations.scripts.messages import ScriptJob
from fedcore.integrations.scripts.script_side.forward_watch import ForwardWatch
from fedcore.integrations.scripts.script_side.state import wrap_model
from fedcore.integrations.scripts.worker_side import processes
from fedcore.tasks.errors import TaskRefusedError
from tests.reference.scripts.threads import run_script

pytestmark = [pytest.mark.integration, pytest.mark.fresh_process]

SCRIPT = """
import copy, pickle, sys, torch, fedcore
from torch import nn
from torch.optim import SGD, Adam

class MasterWeights(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {{}})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            master = self.state[parameter].setdefault("master", parameter.clone())
            parameter.copy_(master.sub_(parameter.grad / 2))

class Lookahead(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {{}})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            slow = state.setdefault("slow", parameter.clone())
            state["step"] = state.get("step", 0) + 1
            parameter.sub_(parameter.grad / 4)
            if state["step"] % 3 == 0:
                parameter.copy_(slow.lerp_(parameter, 0.5))

class Interpolating(MasterWeights):
    @torch.no_grad()
    def train(self, share):
        for parameter, state in self.state.items():
            parameter.lerp_(state["master"], share)

site, steps, others, agree = int(sys.argv[1]), 3, [], None
options = {{}}
model = nn.Linear(2, 1, bias=False)
nn.init.constant_(model.weight, 0.3)
optimizer = SGD(model.parameters(), 0.5)
{before}
for epoch in fedcore.epochs(3, model, optimizer, *others, samples=1, agree=agree, **options):
{start}
    for _ in range(steps):
        optimizer.zero_grad()
        (model(torch.eye(2)[site]) - 1).square().sum().backward()
        optimizer.step()
{end}
{after}
"""
MASTER = "optimizer = MasterWeights(model.parameters())"
LOOKAHEAD = "optimizer = Lookahead(model.parameters())"
SAVE = "torch.save(model.state_dict(), f'{site}.pt')"
SAVE_GLOBAL = "torch.save(model.state_dict(), f'final-{site}.pt')"
KEEP_FIRST = "if epoch == 0: best = copy.deepcopy(model.state_dict())"
COPY = """
model.weight.data[0, 1] = 0.4 + site / 10  # the sites share this process, but not their copies
ema = copy.deepcopy(model).requires_grad_(False)
"""
AVERAGE = "ema.weight.data.lerp_(model.weight.data, 0.5)"
OVERWRITE = "ema.load_state_dict(model.state_dict())"
FITTED = "model.mean = nn.Buffer(torch.tensor(10.0 * site))"
LEFT_LOCAL = "left a local model"
SAVE_BEST = "torch.save(model.state_dict(), f'best-{site}.pt')"
SAVE_IN_EVALUATE = f"""
def evaluate():
    if model.weight.sum() < 1.5:  # the first two global models
        {SAVE}
    return {{"samples": 1}}
options["evaluate"] = evaluate
"""
REPLACED = "had buffers replaced by the global model"
REGIONS = """
labels = {"background": 0, "whole": [1, 2], "core": [2]}
agree = {"labels": dict(sorted(labels.items())) if site else labels}
"""
LOADER = """
data = torch.utils.data.TensorDataset(torch.zeros(1))
data.classes = ["blue", "lime", "red"][site:]
others = [torch.utils.data.DataLoader(torch.utils.data.Subset(data + data, [0]))]
"""


def run_text(folder, text, replicas=2, rounds=3, options=None, **faults):
    spec = {
        "rounds": rounds,
        "workers.replicas": replicas,
        "workload.epochs": 1,
        "task.script.path": "train.py",
        "task.script.args": ["{index}"],
    }
    # A real coordinator has this lock, so its models are not taken for the script's files.
    (folder / "run").mkdir()
    (folder / "run" / COORDINATOR_LOCK).touch()
    return run_script(text, Scenario(0, spec | (options or {}), Faults(**faults)), folder)


def run(folder, before="", start="", end="", after="", **job):
    text = SCRIPT.format(
        before=before, start=indent(start, "    "), end=indent(end, "    "), after=after
    )
    return run_text(folder, text, **job)


def case(name, expected=None, **parts):
    return pytest.param(parts, expected, id=name)


@pytest.mark.parametrize(
    ("parts", "reason"),
    [
        case("class folders", 'differ in "classes"', before=LOADER),
        case("a vocabulary", 'differ in "words"', before="agree = {'words': ['a', site]}"),
        case("swapped regions", 'differ in the order of the keys in "labels"', before=REGIONS),
        case("master weights", "optimizer.state.clear()", before=MASTER),
        case("Lookahead", "optimizer.state.clear()", before=LOOKAHEAD),
        case(
            "early stopping",
            "reloads weights of an earlier round",
            end=f"{KEEP_FIRST}\nmodel.load_state_dict(best)",
        ),
        case(
            "resuming in each epoch",
            "reloads weights of an earlier round",
            start="if epoch: model.load_state_dict(best)",
            end=KEEP_FIRST,
        ),
        case(
            "an optimizer that goes back before its first step",
            "optimizer.state.clear()",
            before="optimizer = Interpolating(model.parameters())",
            start="optimizer.train(1.02)",
        ),
        case(
            "resuming from a copy in half precision",
            "reloads weights of an earlier round",
            start="if epoch: model.weight.data.copy_(last)",
            end="last = model.weight.data.half()",
        ),
        case(
            "training on from a moving average",
            "reloads weights of an earlier round",
            before=COPY,
            start="if epoch: model.load_state_dict(ema.state_dict())",
            end="ema.weight.data.lerp_(model.weight.data, 0.9)",
        ),
    ],
)
def test_a_job_fails_with_the_reason(tmp_path, parts, reason):
    summary = run(tmp_path, **parts).record.summary
    assert summary["phase"] == "Failed"
    assert reason in summary["message"]
    assert "lime" not in summary["message"]


LBFGS = """
steps = 0
optimizer = torch.optim.LBFGS(model.parameters(), line_search_fn={search!r})
def closure():
    optimizer.zero_grad()
    loss = (model(torch.eye(2)[site]) - 1).square().sum()
    loss.backward()
    return loss
"""


@pytest.mark.parametrize(
    ("search", "start", "is_refused"),
    [(None, "", True), (None, "optimizer.state.clear()", False), ("strong_wolfe", "", False)],
)
def test_lbfgs_needs_a_new_history_or_a_line_search(tmp_path, search, start, is_refused):
    outcome = run(tmp_path, LBFGS.format(search=search), start, "optimizer.step(closure)")
    summary = outcome.record.summary
    assert summary["phase"] == ("Failed" if is_refused else "Succeeded")
    assert ("L-BFGS" in summary["message"]) == is_refused


@pytest.mark.parametrize(("optimizer", "step"), [(MASTER, 1), (LOOKAHEAD, (1 - 0.5**3) / 2)])
def test_clearing_the_state_is_the_remedy(tmp_path, optimizer, step):
    outcome = run(tmp_path, optimizer, start="optimizer.state.clear()")
    # In each round, one of two sites moves each weight by this part of its distance from 1.
    expected = 1 - 0.7 * (1 - step / 2) ** 3
    np.testing.assert_allclose(outcome.finished[0]["model"].weight.detach(), expected, rtol=1e-6)


@pytest.mark.parametrize(
    ("parts", "warning"),
    [
        case("torch.save", LEFT_LOCAL, end=SAVE),
        case(
            "pickle",
            LEFT_LOCAL,
            end="with open(f'{site}.pkl', 'wb') as file: pickle.dump(model, file)",
        ),
        case(
            "safetensors",
            LEFT_LOCAL,
            before="from safetensors.torch import save_file",
            end="save_file(model.state_dict(), f'{site}.safetensors')",
        ),
        case(
            "a local model over the global one that evaluate has saved",
            f"{LEFT_LOCAL} in a file (0.pt, 1.pt)",
            before=SAVE_IN_EVALUATE,
            end=f"if epoch == 2: {SAVE}",
        ),
        case(
            "the same in each epoch, beside a final model",
            LEFT_LOCAL,
            before=SAVE_IN_EVALUATE,
            end=SAVE,
            after=SAVE_GLOBAL,
        ),
        case(
            "a local best model beside a final one",
            f"{LEFT_LOCAL} in a file (best-0.pt, best-1.pt)",
            end=f"if epoch == 1: {SAVE_BEST}",
            after=SAVE_GLOBAL,
        ),
        case(
            "a local copy that is saved after the loop",
            LEFT_LOCAL,
            end=KEEP_FIRST,
            after="torch.save(best, f'{site}.pt')",
        ),
        case(
            "a global model that is deleted",
            LEFT_LOCAL,
            before="import os",
            end=f"{SAVE}; fedcore.sync(model); {SAVE_GLOBAL}",
            after="[os.remove(name) for name in os.listdir() if name.startswith('final')]",
        ),
        case("a global model over a local one", end=SAVE_BEST, after=SAVE_BEST),
        case(
            "the best of the global models", end=f"fedcore.sync(model)\nif not epoch: {SAVE_BEST}"
        ),
        case(
            "a deleted local model", before="import os", end=SAVE, after="os.remove(f'{site}.pt')"
        ),
        case("the only worker's best model", end=f"if not epoch: {SAVE_BEST}", replicas=1),
        case(
            "the best file",
            "reloaded a local model",
            end=SAVE,
            after=f"{SAVE_GLOBAL}; model.load_state_dict(torch.load(f'{{site}}.pt'))",
        ),
        case(
            "the best copy",
            "reloaded a local model",
            end=KEEP_FIRST,
            after="model.load_state_dict(best)",
        ),
        case(
            "a layer that the optimizer lacks",
            "left tensors unchanged",
            before="model = nn.Sequential(model, nn.Linear(1, 1))",
        ),
        case(
            "the best global model",
            "reloaded an earlier global model",
            end=f"fedcore.sync(model)\n{KEEP_FIRST}",
            after="model.load_state_dict(best)",
        ),
        case("a moving average", "kept a local moving average", before=COPY, end=AVERAGE),
        case(
            "PyTorch's averaged model",
            "kept a local moving average",
            before=f"{COPY}ema = torch.optim.swa_utils.AveragedModel(model)",
            end="ema.update_parameters(model); fedcore.sync(model)",
        ),
        case(
            "a list of shadow weights",
            "kept a local moving average",
            before=f"{COPY}shadow = [model.weight.detach().clone()]",
            end="shadow[0].lerp_(model.weight.data, 0.1)",
        ),
        case("a fitted buffer", REPLACED, before=FITTED),
        case(
            "a fitted, frozen parameter",
            REPLACED,
            before="model.mean = nn.Parameter(torch.tensor(10.0 * site), requires_grad=False)",
        ),
        case("class weights", REPLACED, before="model.loss = nn.NLLLoss(torch.ones(2) + site)"),
        case("a buffer that training changes", before=FITTED, end="model.mean += epoch == 2"),
        case("a buffer that all sites share", before=FITTED.replace("site", "(1 + site / 1e6)")),
        case("clipped weights", start="model.weight.data.clamp_(0, 0.5)"),
        case("shrunk weights", start="model.weight.data *= 0.9"),
        case("an average in the model", before=f"{COPY}model.ema = ema", end=AVERAGE),
        case("an average of global models", before=COPY, end=f"fedcore.sync(model); {AVERAGE}"),
        case("an overwritten average", before=COPY, end=AVERAGE, after=OVERWRITE),
        case("the only worker's average", before=COPY, end=AVERAGE, replicas=1),
        case("FedProx's copy of the global model", before=COPY, start=OVERWRITE),
        case("a frozen teacher", before=COPY),
        case("SGD that reaches the local optimum in one step"),
        case("momentum", before="optimizer = SGD(model.parameters(), 0.3, 0.9); steps = 1"),
        case("Adam", before="optimizer = Adam(model.parameters(), 0.3)"),
        case("ASGD", before="optimizer = torch.optim.ASGD(model.parameters(), 0.3)"),
        case("one worker", before=LOOKAHEAD, end=SAVE, replicas=1),
        case("identical sites", before=f"{LOOKAHEAD}; site = 0", end=SAVE),
        case("also a global model", end=SAVE, after=SAVE_GLOBAL),
        case("a log", end="with open('log', 'a') as file: print(epoch, file=file)"),
        case("classes that need not agree", before=f"{LOADER}agree = {{'classes': None}}"),
        case(
            "an unused head and a frozen layer",
            before="model = nn.Sequential(model, nn.Linear(1, 1).requires_grad_(False)); "
            "model[0].unused = nn.Linear(1, 1); optimizer = SGD(model.parameters(), 0.1)",
        ),
    ],
)
def test_the_result_has_a_warning_only_if_something_is_wrong(tmp_path, parts, warning):
    summary = run(tmp_path, **parts).record.summary
    assert summary["phase"] == "Succeeded", summary["message"]
    assert len(workers_by_kind(summary)) == bool(warning)
    caveats = " ".join(describe_caveats(RunSummary.from_json(summary)))
    assert not warning or f" {warning}" in caveats
    # With `fedcore.sync` alone, the script would go back to an earlier global model.
    assert ("do not reload" in caveats) == (warning == "reloaded a local model")


@pytest.mark.parametrize(
    "before",
    [
        pytest.param("model.extra = nn.Embedding(8 + site, 1)", id="shapes"),
        pytest.param("model.add_module(f'extra{site}', nn.Linear(1, 1))", id="names"),
    ],
)
def test_sites_that_build_different_models_are_refused_at_once(tmp_path, before):
    outcome = run(tmp_path, before)
    assert outcome.record.summary["phase"] == "Failed"
    assert "the sites have built different models" in outcome.record.summary["message"]
    assert len(outcome.refusals) == 1


@pytest.mark.parametrize(("variables", "seed"), [({}, "0"), ({"PYTHONHASHSEED": "7"}, "7")])
def test_all_scripts_get_one_hash_seed_unless_the_user_sets_it(
    tmp_path, monkeypatch, variables, seed
):
    monkeypatch.setattr(processes.os, "environ", variables)
    monkeypatch.setattr(processes.subprocess, "Popen", lambda _command, env, **_options: env)
    for index in range(2):
        job = ScriptJob(
            socket="",
            argv=["train.py"],
            seed=index,
            index=index,
            replicas=2,
            processes=1,
            terms=WorkTerms(planned_epochs=1),
            files="",
        )
        assert processes._start(tmp_path, job)["PYTHONHASHSEED"] == seed


ESTIMATOR = """
import types, numpy as np, fedcore
estimator = types.SimpleNamespace(coef=np.zeros(1), intercept=np.zeros(1))
for epoch in fedcore.epochs(3, dict(vars(estimator)), samples=1):
    estimator.coef += 1
    {intercept}
"""


def test_an_array_that_the_estimator_replaces_is_refused(tmp_path):
    text = ESTIMATOR.format(intercept="estimator.intercept = estimator.intercept + 1")
    summary = run_text(tmp_path, text, 1).record.summary
    assert summary["phase"] == "Failed"
    assert "replaced the model's intercept" in summary["message"]


def test_a_constant_array_is_only_a_warning(tmp_path, capsys):
    summary = run_text(tmp_path, ESTIMATOR.format(intercept=""), 1).record.summary
    assert list(workers_by_kind(summary)) == ["unchanged"]
    assert "never changed: intercept;" in capsys.readouterr().err


def test_steps_count_as_progress(monkeypatch):
    reports = []
    monkeypatch.setattr(loop_checks, "report_progress", lambda: reports.append(None))
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    watcher = wrap_model(model, None, [optimizer])
    optimizer.step()
    watcher.release()
    assert reports


def test_forward_passes_count_as_progress_and_a_hang_does_not():
    reports = []
    watch = ForwardWatch(lambda: reports.append(None))

    class Hanging(torch.nn.Module):
        def forward(self, inputs):
            for _ in range(3):
                watch.look()
            return inputs

    watch.look()
    assert not reports
    torch.nn.Sequential(Hanging(), Hanging())(torch.ones(1))
    assert len(reports) == 2
    for _ in range(3):
        watch.look()
    assert len(reports) == 3


def test_the_watch_sees_forward_passes_from_its_own_thread():
    has_reported = threading.Event()
    watch = ForwardWatch(has_reported.set)

    class Waiting(torch.nn.Module):
        def forward(self):
            return has_reported.wait(HANG_SECONDS)

    watch.start()
    assert Waiting()()
    watch.stop()


def test_a_loop_puts_no_hook_on_the_modules():
    model = torch.nn.Linear(1, 1)
    watcher = wrap_model(model, None, [])
    assert not torch.nn.modules.module._has_any_global_hook()
    watcher.release()


def test_a_bias_that_a_normalization_cancels_is_not_expected_to_change():
    torch.manual_seed(0)
    model = torch.nn.Sequential(
        torch.nn.Embedding(5, 3, sparse=True), torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3)
    )
    watcher = loop_checks.LoopChecks(model, [], dict(model.named_parameters()))
    (model(torch.arange(5)) - torch.randn(5, 3)).square().mean().backward()
    assert model[1].bias.grad.any()  # rounding error
    assert watcher.before_send() == ["0.weight", "1.weight", "2.bias", "2.weight"]


@pytest.mark.parametrize(
    "job",
    [
        pytest.param({"first_rounds": 2, "worker_crashes": {6, 9}}, id="restarted"),
        pytest.param(
            {"replicas": 3, "options": {"security.secureAggregation.mode": "required"}}, id="masked"
        ),
    ],
)
def test_the_result_names_a_replaced_buffer(tmp_path, job):
    # This flag differs from the global model only after a restart.
    before = f"{FITTED}; site %= 2; model.has_started = nn.Buffer(torch.tensor(0.0))"
    summary = run(tmp_path, before, end="model.has_started.fill_(1)", **job).record.summary
    assert {tuple(caveat["values"]) for caveat in summary["caveats"]} == {("mean",)}
    assert f"{REPLACED} (mean)" in " ".join(describe_caveats(RunSummary.from_json(summary)))


@pytest.mark.filterwarnings("ignore")  # about a single process
@pytest.mark.parametrize("kind", ["FullyShardedDataParallel", "tensor parallelism"])
def test_sharding_other_than_fsdp2_is_refused_by_name(kind, request):
    from torch import distributed
    from torch.distributed import fsdp
    from torch.distributed.tensor import parallel

    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
    request.addfinalizer(distributed.destroy_process_group)
    mesh = distributed.init_device_mesh("cpu", (1,))
    layer = torch.nn.Linear(4, 4)
    if kind == "tensor parallelism":
        parallel.parallelize_module(layer, mesh, parallel.ColwiseParallel())
    else:
        layer = fsdp.FullyShardedDataParallel(layer, device_id=torch.device("cpu"))
    with pytest.raises(TaskRefusedError, match=f"{kind}.*fully_shard"):
        wrap_model(torch.nn.Sequential(layer), None, [])
