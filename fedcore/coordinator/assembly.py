"""Assemble the engine of a job: choose its scheme, and its features.

Privacy and simulation are imported only for a job that asks for them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.coordinator.schemes.plain import PlainScheme
from fedcore.engine.engine import Engine
from fedcore.engine.evaluation_job import EvaluationJob
from fedcore.engine.features.algorithm_terms import AlgorithmTerms, algorithm_fields
from fedcore.engine.features.balancing import Balancing, BalancingAdvice
from fedcore.engine.features.client_states import ClientStates
from fedcore.engine.features.divergence import Divergence
from fedcore.engine.features.idle_script import IdleScript
from fedcore.engine.features.model_meaning import ModelMeaning
from fedcore.engine.features.model_selection import ModelSelection, SelectionState
from fedcore.engine.features.progress_events import ProgressEvents
from fedcore.engine.features.rejoin_positions import RejoinPositions
from fedcore.engine.features.same_settings import SameSettings
from fedcore.engine.features.sample_limits import SampleLimits
from fedcore.engine.features.sample_ratio import SampleRatio, weights_by_samples
from fedcore.engine.features.sites_without_positives import SitesWithoutPositives
from fedcore.engine.features.strategy import StrategyRounds
from fedcore.engine.features.worker_caveats import WorkerCaveats
from fedcore.engine.state import SharedState
from fedcore.protocol.agreed_values import AgreedValues
from fedcore.protocol.conflicts import BALANCED, find_conflict
from fedcore.spec.compatibility import options_of
from fedcore.sums.feature import SumsAcrossSites

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.coordinator.schemes.scheme import Scheme
    from fedcore.engine.feature import Feature
    from fedcore.engine.round_protocol import RoundProtocol
    from fedcore.engine.saved_state import EngineState
    from fedcore.privacy.secure_aggregation.exchange import HeldSum
    from fedcore.protocol.events import VersionEvaluated
    from fedcore.spec import Spec


def choose_scheme(spec: Spec) -> Scheme:
    """Return the scheme that adds up a job's updates."""
    if spec.masking is not None:
        from fedcore.coordinator.schemes.masked import MaskedScheme

        return MaskedScheme(spec)
    if spec.client_privacy is not None:
        from fedcore.coordinator.schemes.noisy import NoisyScheme

        return NoisyScheme(spec)
    return PlainScheme(spec)


def build_engine(
    spec: Spec,
    run_id: str,
    now: float,
    *,
    saved: EngineState | None = None,
    is_request_outdated: bool = False,
    active_seconds: float = 0.0,
    lost_seconds: float = 0.0,
    evaluations: Sequence[VersionEvaluated] = (),
    held: HeldSum | None = None,
    rollbacks: int = 0,
    scheme: Scheme | None = None,
    claims: Mapping[str, float] | None = None,
    start_totals: str = "",
    start_values: AgreedValues | None = None,
) -> Engine:
    """Return an engine with the round protocol and the features that the spec asks for.

    Parameters
    ----------
    spec : Spec
        The job.
    run_id : str
        Identifier of the run; it stays the same after a restart.
    now : float
        Monotonic seconds.
    saved : EngineState, optional
        Checkpoint to resume from.
    is_request_outdated : bool
        Whether the strategy has to make the checkpoint's request again, because its code has
        changed.
    active_seconds : float
        Time that the job ran before the restart.
    lost_seconds : float
        How long the previous coordinator had been without a quorum when it stopped.
    evaluations : sequence of VersionEvaluated
        Recorded evaluations of the checkpoint's global model.
    held : HeldSum, optional
        Masked sum of the round after the checkpoint, if one was stored.
    rollbacks : int
        How often the run has gone back to an earlier global model.
    scheme : Scheme, optional
        The one that the aggregator uses. By default, a new one.
    claims : mapping of str to float, optional
        The epsilon that each worker's script has claimed so far, by the worker's name in reports.
    start_totals : str
        The sums across sites that come with ``task.initialWeights``.
    start_values : AgreedValues, optional
        The values that it was trained with, such as its classes.
    """
    scheme = scheme or choose_scheme(spec)
    state = SharedState(spec, run_id, now, scheme.traits)
    protocol = scheme.create_protocol(state, held, rollbacks)
    features = _select_features(state, protocol, scheme)
    features.append(WorkerCaveats(state))
    features.append(SameSettings(state))
    features.append(SumsAcrossSites(state, start_totals))
    features.append(ModelMeaning(state, start_values or AgreedValues()))
    if spec.task.script is not None and scheme.traits.shows_single_workers:
        from fedcore.privacy.rounds import PrivacyClaims

        features.append(PrivacyClaims(state, claims or {}))

    engine_class = EvaluationJob if spec.only_evaluates else Engine
    engine = engine_class(state, protocol, features, now, active_seconds=active_seconds)
    if saved is not None:
        # A stored sum is newer than the checkpoint, and its workers do not report again.
        if held is not None:
            saved = saved.model_copy(update=held.reported)
        state.is_request_outdated = is_request_outdated
        engine.restore(saved, now, lost_seconds, evaluations)
    return engine


def _select_features(state: SharedState, protocol: RoundProtocol, scheme: Scheme) -> list[Feature]:
    """Return the features of a job, in the order in which the engine calls their hooks."""
    spec = state.spec
    features: list[Feature] = [ProgressEvents(state), SitesWithoutPositives(state)]
    if not spec.only_evaluates:
        features += [Divergence(state), ModelSelection(state)]
    if spec.task.script is not None:
        features.append(IdleScript(state))
    if algorithm_fields(spec):
        features.append(AlgorithmTerms(state))
    if spec.strategy is not None:
        features.append(StrategyRounds(state))
    if spec.workload.is_balanced:
        features.append(Balancing(state))
    elif _could_be_balanced(spec):
        features.append(BalancingAdvice(state))
    if spec.evaluation.baselines:
        from fedcore.simulation.baselines.rounds import BaselineComparison

        features.append(BaselineComparison(state))
    features += _client_features(state, scheme)
    if spec.privacy_plan is not None:
        from fedcore.privacy.rounds import PrivateRounds

        features.append(PrivateRounds(state, protocol))
    return features


def _could_be_balanced(spec: Spec) -> bool:
    """Return whether the same job would surely be accepted with the policy ``balanced``."""
    # Whether a strategy allows that policy depends on its requests.
    if spec.strategy is not None:
        return False
    terms = None if spec.study is None else spec.study.terms
    if terms is not None and not terms.results_by_site:
        return False
    return find_conflict([*options_of(spec), BALANCED]) is None


def _client_features(state: SharedState, scheme: Scheme) -> list[Feature]:
    """Return the features that depend on whether the clients are real or simulated."""
    if state.spec.simulation is not None:
        return [scheme.create_simulation(state)]
    # A simulation makes these checks in its workers.
    checks = [SampleLimits(state), ClientStates(state), RejoinPositions(state)]
    if weights_by_samples(state.spec):
        checks.append(SampleRatio(state))
    return checks


def workers_with_state(engine: Engine) -> int:
    """Return the number of workers that have saved a client state."""
    feature = engine.feature(ClientStates)
    return 0 if feature is None else feature.summary().get("workers_with_state", 0)


def workers_needing_disk(engine: Engine) -> list[int] | None:
    """Return the workers that could not go on without their disks; None in a simulation."""
    feature = engine.feature(ClientStates)
    return None if feature is None else feature.workers_needing_disk


def model_selection(engine: Engine) -> SelectionState:
    """Return the best and the latest evaluation of a job."""
    feature = engine.feature(ModelSelection)
    return SelectionState() if feature is None else feature.selection
