"""The words for each kind of caveat: what has happened, and then what to do."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import first_names, printable
from fedcore.protocol.caveats import CaveatKind

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from fedcore.protocol.caveats import Caveat

_MAX_NAMES = 5
SENTENCES = {
    CaveatKind.SAVED_LOCAL: (
        "the script of {workers} left a local model in a file{values}; save after training, or "
        "inside your own loop, call fedcore.sync(model) before saving, and save only if its result "
        "has is_global"
    ),
    CaveatKind.RELOADED_LOCAL: (
        "the script of {workers} reloaded a local model; do not reload weights after the loop, and "
        "call fedcore.sync(model) before validating and saving"
    ),
    CaveatKind.RELOADED_EARLIER: (
        "the script of {workers} reloaded an earlier global model; each site may have chosen a "
        "different round, so use the job's model files"
    ),
    CaveatKind.LOCAL_AVERAGE: (
        "the script of {workers} kept a local moving average; it differs between sites; to "
        "federate it, pass nn.ModuleDict({{'model': model, 'ema': ema}}) wherever you pass the "
        "model"
    ),
    CaveatKind.UNCHANGED: (
        "the code of {workers} left tensors unchanged; the worker's log names them"
    ),
    CaveatKind.IDLE_ROUND: (
        "the script of {workers} trained nothing in a round; unless the model has converged, look "
        "for an iterator that is used up, or for too little data for one step"
    ),
    CaveatKind.REPLACED_BUFFERS: (
        "the code of {workers} had buffers replaced by the global model{values}; that is harmless "
        "if they are random, but if each site fits them to its data, as with a scaler, the model "
        "may be wrong there; compute them with fedcore.fit_across_sites or "
        "fedcore.sum_across_sites"
    ),
    CaveatKind.KNOWN_FAULT: (
        "the code of {workers} used a setting or a metric that its library gets wrong; see the "
        "worker's log, and docs/reference/known-faults.md"
    ),
    CaveatKind.HALF_PRECISION: (
        "the script of {workers} trains parameters in half precision; that rounds small steps "
        "away; keep them in float32, and use mixed precision"
    ),
    CaveatKind.FROZEN_BASE: (
        "the code of {workers} sends a frozen base that share='trainable' would leave out; pass "
        "that to TorchTask, fedcore.epochs or fedcore.federate, or share='all' if the code "
        "unfreezes layers later"
    ),
    CaveatKind.RATE_JUMPED: (
        "the script of {workers} changed its learning rate abruptly after a restart; if it counts "
        "steps itself, derive them from the epoch and from fedcore.batches(loader).enumerate()"
    ),
    CaveatKind.OTHER_ROWS: (
        "the script of {workers} got other batches after a restart; rows may have been repeated or "
        "left out; pass the data itself to fedcore.batches, give a DataLoader inside it its own "
        "generator=torch.Generator(), and give a sampler of your own state_dict and "
        "load_state_dict"
    ),
    CaveatKind.PARTIAL_SUMS: (
        "the script of {workers} logged numbers for an epoch that was resumed after a restart; if "
        "it adds them up itself, they lack the batches before the restart; call fedcore.log after "
        "each batch, and pass samples=N to fedcore.epochs; in Lightning, let the scheduler monitor "
        "a validation metric"
    ),
    CaveatKind.OTHER_SETTINGS: (
        "the script of {workers} began with other settings after a restart, which were not "
        "applied; that is right if it loads a checkpoint of its own; to apply a learning rate or "
        "another setting from an edited configuration file, also change the script or its "
        "arguments"
    ),
    CaveatKind.STREAM_WEIGHT: (
        "the script of {workers} is weighted by the rows of a round; that ignores how much data "
        "each site has; pass samples=N to FedCore, or set aggregation.weighting to equal"
    ),
    CaveatKind.NO_UPLOAD: (
        "the script of {workers} had push_to_hub turned off; each worker would have published its "
        "local models"
    ),
    CaveatKind.NO_BEST_MODEL: (
        "the script of {workers} had load_best_model_at_end turned off; the run's best.safetensors "
        "is the best by spec.evaluation.metric"
    ),
    CaveatKind.PERSONAL_UNTRAINED: (
        "{workers} evaluated with untrained personal layers, so the test metrics are misleading"
    ),
    CaveatKind.EVALUATED_PART: (
        "the script of {workers} evaluated fewer samples than it loaded for training{values}; to "
        "evaluate all rows, see docs/guides/validation.md"
    ),
    CaveatKind.MISCOUNTED_CASES: (
        "the cases of a metric at {workers} are not the evaluated samples{values}; add up all "
        "batches, give the masks an axis of cases, and pass patients for slices"
    ),
    CaveatKind.SAMPLES_UNDERCOUNTED: (
        "after stopping early, {workers} reported a Trained.samples below samples(), which gives "
        "that data less weight; count all samples, not only those that were seen"
    ),
    CaveatKind.STATE_LOST: (
        "{workers} lost the client state, so the optimizer's moments, the order of the data and "
        "any variables of a script started over"
    ),
    CaveatKind.RARE_CHECKPOINTS: (
        "{workers} saved checkpoints less often than task.checkpointSeconds, because saving was "
        "slow; with a faster disk for the state, a failure costs less"
    ),
    CaveatKind.EPOCH_CUT_SHORT: (
        "{workers} was restarted, and skipped the code after fedcore.sync in the last epoch of "
        "{round}"
    ),
}
"""``{workers}`` stands for their names, and ``{values}`` for the values in parentheses, or for
nothing if a site has withheld them. A sentence with ``{round}`` is said for each worker."""


def describe_worker_caveats(caveats: Iterable[Caveat]) -> Iterator[tuple[CaveatKind, str]]:
    """Yield each kind among these caveats with its sentence, which names the workers."""
    by_kind: dict[CaveatKind, list[Caveat]] = {}
    for caveat in sorted(caveats, key=lambda caveat: caveat.worker):
        by_kind.setdefault(caveat.kind, []).append(caveat)
    for kind in CaveatKind:
        if kind in by_kind:
            for sentence in _describe_kind(SENTENCES[kind], by_kind[kind]):
                yield kind, printable(sentence)


def describe_own_caveat(caveat: Caveat, worker: str) -> str:
    """Return the sentence for a caveat that has not left this worker yet."""
    [(_, sentence)] = describe_worker_caveats([caveat.model_copy(update={"worker": worker})])
    return sentence


def _describe_kind(template: str, caveats: Sequence[Caveat]) -> list[str]:
    """Return the sentences for caveats of one kind, by filling in that kind's template."""
    values_by_worker: dict[str, list[str]] = {}
    for caveat in caveats:
        values_by_worker.setdefault(caveat.worker, []).extend(caveat.values)

    if caveats[0].rule.is_about_a_round:
        return _describe_rounds(template, values_by_worker)
    values = sorted({value for caveat in caveats for value in caveat.values})
    in_parentheses = f" ({first_names(values, _MAX_NAMES)})" if values else ""
    workers = first_names(list(values_by_worker), _MAX_NAMES)
    return [template.format(workers=workers, values=in_parentheses)]


def _describe_rounds(template: str, rounds_by_worker: dict[str, list[str]]) -> list[str]:
    """Return a sentence for each worker if the template names a round, and else one for all.

    A worker's list of rounds may be empty, since only the coordinator fills it in.
    """
    if "{round}" in template:
        return [
            template.format(
                workers=worker, round=f"round {', '.join(rounds)}" if rounds else "a round"
            )
            for worker, rounds in rounds_by_worker.items()
        ]
    labels = [
        f"{worker} (after round {rounds[-1]})" if rounds else worker
        for worker, rounds in rounds_by_worker.items()
    ]
    return [template.format(workers=first_names(labels, _MAX_NAMES))]
