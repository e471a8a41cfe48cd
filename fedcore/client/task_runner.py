"""Run the user's task: pass it the weights, check its results, and turn its errors into an exit."""

from __future__ import annotations

import time
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from fedcore._util.files.data_path import is_per_worker
from fedcore._util.files.scratch import Buffer, allocate_in_file
from fedcore._util.files.sync import write_atomically
from fedcore._util.process.log import log_event, log_failure
from fedcore._util.process.notes import leave_note
from fedcore.aggregation.tensors.errors import WeightsMismatchError
from fedcore.aggregation.tensors.request import RESERVED, RequestFile, model_file, model_tensors
from fedcore.aggregation.tensors.roles import TensorRole
from fedcore.aggregation.tensors.update import is_trained
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.activity import Abilities
from fedcore.client.errors import EmptyClientError, TaskInterruptedError, WorkerExitError
from fedcore.client.exit_status import (
    CREATING_TASK,
    ExitReason,
    ExitStatus,
    PublicCause,
    after_failure,
)
from fedcore.client.metrics import read_evaluation, read_training
from fedcore.client.partial_work import Cutoff
from fedcore.client.state_dir import seed_secret
from fedcore.client.task_profile import (
    OptionalMethod,
    TaskProfile,
    read_notes,
    read_profile,
)
from fedcore.metrics.errors import MetricInputError
from fedcore.metrics.pooling import ClientMetrics
from fedcore.protocol.causes import Decline
from fedcore.protocol.caveats import CaveatList
from fedcore.protocol.conflicts import BALANCED, find_conflict
from fedcore.protocol.fingerprints import named_hashes
from fedcore.protocol.messages import MAX_REASON_CHARS, MAX_SAMPLES, Order, OrderKind, UpdateReport
from fedcore.tasks.batches import scale_steps
from fedcore.tasks.checkpoints import Checkpoints
from fedcore.tasks.client_methods import call_method, find_methods, prefer_in_place
from fedcore.tasks.context import HOW_TO_GIVE_DATA, Context, context_arguments, creating_task
from fedcore.tasks.errors import (
    DeclinedError,
    InvalidParameterError,
    NotPrivateError,
    TaskRefusedError,
    TaskSetupError,
    UnknownParameterError,
    describe_error,
)
from fedcore.tasks.seeds import seeded
from fedcore.tasks.stall_clock_reset import report_progress
from fedcore.tasks.sums import Sums, refuse_in_simulation
from fedcore.tasks.task import Work

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path
    from threading import Event

    from fedcore.aggregation.tensors.safetensors_header import Layout
    from fedcore.client.activity import Activity
    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import Welcome
    from fedcore.protocol.work_terms import WorkTerms
    from fedcore.tasks.private_steps import PrivateSteps
    from fedcore.tasks.task import Finishes, HasRoles, Task, Trained, Weights


@dataclass(frozen=True, slots=True)
class _TaskTensors:
    """The roles that a task declares, and the names of its initial weights that hold floats."""

    roles: Mapping[str, str]
    floats: set[str]


class TaskRunner:
    """Creates the user's task, and calls it with seeded random numbers and error handling.

    A job with differential privacy needs the subclass
    `fedcore.privacy.task_runner.PrivateTaskRunner`.

    Parameters
    ----------
    create_task : callable (Context) -> Task
        The entrypoint.
    welcome : Welcome
        The coordinator's answer to the registration, with the job's parameters.
    options : WorkerOptions
        The worker's options, such as the data directory.
    state_dir : Path
        Folder in which the task keeps its state. It is created if the task asks for it.
    round_sample_count : callable (samples) -> int
        Rounds a sample count to the precision that the site is willing to reveal.
    is_baseline : bool
        See `fedcore.tasks.Context`.
    sums : Sums, optional
        Likewise.

    Raises
    ------
    EmptyClientError
        The task has no training samples.
    WorkerExitError
        The task cannot be created, or does not fit the job.
    """

    _EVALUATION_METHOD: OptionalMethod = "evaluate"

    def __init__(
        self,
        create_task: Callable[[Context], Task],
        welcome: Welcome,
        options: WorkerOptions,
        state_dir: Path,
        round_sample_count: Callable[[int], int] = int,
        *,
        is_baseline: bool = False,
        sums: Sums | None = None,
    ) -> None:
        """Create the user's task, check that it fits the job, and determine its `abilities`."""
        self._slowdown_factor = options.slow
        self._model_file = options.model_file
        self.run_id = welcome.run_id
        self.is_simulated = welcome.client_sums is not None
        self._parameters = welcome.parameters
        self._has_strategy = welcome.methods is not None
        self._trains = welcome.evaluator is None
        self._local_steps = welcome.local_steps
        self._job_seed = welcome.seed
        self._worker_index = welcome.index
        self._secret = seed_secret(options, private=welcome.privacy is not None)
        self._has_own_clip_norm = options.clip_norm is not None
        distrusts_coordinator = options.has_demands
        self._checks_roles = distrusts_coordinator or self._has_own_clip_norm
        """Whether to refuse a global model that marks a tensor as untrained although the task does
        not. Such a tensor would escape clipping or weighting; see `check_roles`."""
        self.state: Weights = {}
        """The task's ``context.state``."""

        # 1. Create the task, and ask it about itself.
        if sums is None:
            sums = Sums(refuse_in_simulation) if self.is_simulated else Sums()
        context = self._make_context(welcome, options, state_dir, sums, is_baseline=is_baseline)
        self._task_index = context.index
        self.caveats = context.caveats
        """What has been noticed about the task so far."""
        # Workers that read the same file have to hold out the same rows.
        shares_seed = context.run_rules.shares_seed and not self._secret.always
        seed_index = 0 if shares_seed else self._task_index
        seeding = seeded("create", self._job_seed, seed_index, secret=self._secret, is_setup=True)
        with self._user_code(CREATING_TASK), creating_task(context), seeding:
            self._task = _create(create_task, cast("_Context", context))
            profile = read_profile(self._task, trains=self._trains)
        self._context = cast("_Context", context)
        self._must_read_data = options.must_read_data
        # A path that all workers share may also reach the task through FEDCORE_DATA.
        self._expects_data_access = options.data_dir is not None and is_per_worker(options.data_dir)
        self._methods = profile.methods
        self._relays_weights = profile.relays_weights
        self._model_buffer_file = state_dir / ".fedcore" / "model-buffer"

        # 2. Refuse a task that does not fit the job.
        self._check_samples(profile)
        if self._trains:
            _check_workload(context.terms, profile)
        # The check of the privacy settings also gives the sample counts to tell the coordinator.
        samples, eval_samples = self._admit_privacy(welcome, options, profile, round_sample_count)
        if self._trains and welcome.methods is not None:
            self._check_methods(welcome.methods)

        # 3. Find out what the worker can offer.
        evaluates = eval_samples > 0 and self._EVALUATION_METHOD in self._methods
        self._has_independent_rows = evaluates and options.has_independent_rows(context)
        self.wants_accepted = "accepted" in self._methods
        self.abilities = Abilities(
            samples,
            max(eval_samples, 0),
            self._list_order_kinds(welcome, evaluates=evaluates),
            profile.fingerprint,
            private=welcome.privacy is not None,
            agreed=_release_agreed_values(profile, welcome, options),
            settings=profile.settings if options.code and profile.settings else None,
            samples_unknown=profile.samples_unknown,
            eval_samples_unknown=profile.eval_samples_unknown,
            batch_size=profile.batch_size,
            partial_work=_offers_partial_work(welcome, profile),
        )

    @property
    def task(self) -> Task:
        """The user's task."""
        return self._task

    def allocate_model(self, size_bytes: int) -> Buffer | None:
        """Return a file for a large model that is trained in another process, or else None.

        The worker then holds no model in its own memory.
        """
        if not self._relays_weights:
            return None
        return allocate_in_file(size_bytes, self._model_buffer_file)

    def await_process(self, order: Order, activity: Activity) -> None:
        """Wait until a task that runs on another machine has a process, if an order needs one."""
        needs_task = order.kind is not OrderKind.FINISH or "finish" in self._methods
        wait = getattr(self._task, "fedcore_await_process", None)
        if needs_task and wait is not None:
            with self._user_code(CREATING_TASK):
                wait(activity)

    def reload(self, round_number: int) -> None:
        """Let a script prepare for its next round, because this one has closed without it."""
        if "fedcore_reload" in self._methods:
            with self._user_code(CREATING_TASK):
                self._task.fedcore_reload(round_number)  # type: ignore[attr-defined]  # checked above

    def save_state(self) -> None:
        """Let a script write the files that its client state refers to."""
        if "fedcore_save_state" in self._methods:
            with self._user_code("training"):
                self._task.fedcore_save_state()  # type: ignore[attr-defined]  # checked above

    # -- creating the task -------------------------------------------------------------------------

    def _make_context(
        self,
        welcome: Welcome,
        options: WorkerOptions,
        state_dir: Path,
        sums: Sums,
        *,
        is_baseline: bool,
    ) -> Context:
        """Return the context that is passed to the user's task when it is created."""
        arguments = context_arguments(welcome)
        return _Context(
            **arguments,
            state=self.state,
            data_dir=options.find_data(arguments["index"]),
            job_dir=options.job_dir,
            is_baseline=is_baseline,
            state_dir=state_dir,
            dataset=options.dataset,
            log=log_task_line,
            sums=sums,
        )

    def _check_samples(self, profile: TaskProfile) -> None:
        """Raise `WorkerExitError` unless the task has the samples that this worker needs."""
        if not self._trains:
            if profile.eval_samples > 0 and "evaluate" in self._methods:
                return
            raise WorkerExitError.invalid(
                "this worker only evaluates (workers.evaluators), but its task has no validation "
                "samples; see context.evaluate_only",
                PublicCause.NO_DATA,
            )
        if 1 <= profile.samples <= MAX_SAMPLES:
            return
        message = (
            f"the task's samples() returned {profile.samples}; a worker needs 1 to {MAX_SAMPLES} "
            "training samples"
        )
        if profile.samples == 0:
            raise EmptyClientError.invalid(message, PublicCause.NO_DATA)
        raise WorkerExitError.invalid(message)

    def _admit_privacy(
        self,
        welcome: Welcome,
        options: WorkerOptions,
        profile: TaskProfile,
        round_sample_count: Callable[[int], int],  # noqa: ARG002 - for the subclass
    ) -> tuple[int, int]:
        """Check that job, worker and task agree on differential privacy.

        Return the numbers of training and validation samples to register.
        """
        assert welcome.privacy is None, "a private job needs PrivateTaskRunner"
        demand = "trains only with differential privacy; set spec.privacy"
        # The job is not private, so neither the task nor the worker may insist on privacy.
        if profile.private_batch_size:
            raise WorkerExitError.invalid(f"this task {demand}")
        if options.epsilon_ceiling is not None:
            raise WorkerExitError.invalid(f"this worker {demand}")
        return profile.samples, profile.eval_samples

    def _check_methods(self, methods: Sequence[str]) -> None:
        """Raise `WorkerExitError` if the task lacks a method that the strategy may call."""
        missing = sorted(set(methods) - set(find_methods(self._task)))
        if missing:
            raise WorkerExitError.invalid(
                f"strategy.methods names {', '.join(missing)}, but the task has no such "
                "method with @fedcore.tasks.client_method"
            )

    def _list_order_kinds(self, welcome: Welcome, *, evaluates: bool) -> frozenset[OrderKind]:
        """Return the kinds of orders that the worker asks for."""
        kinds = set()
        if self._trains:
            kinds.add(OrderKind.TRAIN)
            # A strategy can do without initial weights from the task.
            if not self._has_strategy or "initial_weights" in self._methods:
                kinds.add(OrderKind.INIT)
        if evaluates:
            kinds.add(OrderKind.EVALUATE)
        wants_final_model = "finish" in self._methods or self._model_file is not None
        # The task learns whether its last update was aggregated only from a later order, so make
        # sure that there is one.
        needs_later_order = self.wants_accepted and not evaluates
        if wants_final_model or needs_later_order or welcome.baselines:
            kinds.add(OrderKind.FINISH)
        return frozenset(kinds)

    # -- orders ------------------------------------------------------------------------------------

    def initialize(self, order: Order) -> tuple[WeightsFile, UpdateReport]:
        """Create the initial weights.

        With ``order.layout_only``, the tensors are empty, and convey only names, order and roles.
        """
        with (
            self._user_code("creating the initial weights"),
            seeded("init", order.seed, is_setup=True),
        ):
            weights = self._ask_for_weights(order)
            roles = self._ask_for_roles(weights)
            if order.layout_only:
                names = [*weights, *(roles or ())]
                weights = {name: np.empty(0, np.float32) for name in names}
            elif not weights:
                raise TaskSetupError("initial_weights() returned no tensors")
            file = WeightsFile.encode(weights, roles, allocate=self.allocate_model)
            return file, UpdateReport(base="", samples=self.abilities.samples)

    def _ask_for_weights(self, order: Order) -> Weights:
        if not order.layout_only:
            return self._task.initial_weights(order.seed)
        # The job has a start file, so the task need not be able to create weights.
        if "initial_weights" not in self._methods:
            return {}
        try:
            return self._task.initial_weights(order.seed)
        except NotImplementedError:
            return {}

    def _ask_for_roles(self, weights: Weights) -> dict[str, Any] | None:
        """Return the roles that come with the weights, overridden by those that the task names."""
        roles: dict[str, Any] | None = getattr(weights, "roles", None)
        if roles is not None:
            roles = {name: role for name, role in roles.items() if name in weights}
        if "roles" in self._methods:
            roles = {**(roles or {}), **cast("HasRoles", self._task).roles()}
        return roles

    def check_roles(self, layout: Layout) -> None:
        """Raise `WorkerExitError` if a model exempts a tensor from training, but the task does not.

        Such a tensor would not be clipped, or not be weighted. The worker cannot just use its own
        roles, because all members of a masked sum have to encode each tensor in the same way.
        """
        if not self._checks_roles:
            return
        for tensor in layout.tensors:
            if is_trained(layout, tensor) or tensor.name.startswith(RESERVED):
                continue
            role = layout.role(tensor.name)
            if role is TensorRole.TRAINED:
                # Integers need no role to escape clipping.
                differs = self._has_own_clip_norm and tensor.name in self._own_tensors.floats
            else:
                differs = role != self._own_tensors.roles.get(tensor.name)
            if differs:
                raise WorkerExitError.invalid(
                    f"the global model has {tensor.name[:MAX_REASON_CHARS]!r} as {tensor.dtype} "
                    f"with the role {role}, but the task does not; correct task.initialWeights or "
                    "the task's roles()",
                    PublicCause.ROLES,
                )

    @cached_property
    def _own_tensors(self) -> _TaskTensors:
        """What the task says about its tensors. It may have to create a model for that."""
        order = Order(kind=OrderKind.INIT, seed=self._job_seed, layout_only=True)
        with (
            self._user_code("creating the initial weights"),
            seeded("init", order.seed, is_setup=True),
        ):
            weights = self._ask_for_weights(order)
            roles = self._ask_for_roles(weights) or {}
        floats = {name for name in weights if np.asarray(weights[name]).dtype.kind not in "biu"}
        return _TaskTensors(roles, floats)

    def accepted(self, round_number: int) -> None:
        """Tell the task that its update for this round was aggregated."""
        with self._user_code("accepted"):
            self._task.accepted(round_number)  # type: ignore[attr-defined]  # called only if `wants_accepted`

    def train(
        self,
        order: Order,
        file: WeightsFile,
        activity: Activity,
        request: RequestFile | None = None,
    ) -> UpdateReport:
        """Train from the weights in ``file``, and write the new ones to it.

        The global model is evaluated first if the order requests it. If the activity is superseded
        meanwhile, the caller must discard the report and the file. With a strategy's ``request``,
        ``file`` is the blank reply to fill in, and the task may decline.
        """
        trained, report = self._train(order, file, activity, request)
        if trained is None:
            return report
        with self._user_code("training"):
            training = read_training(trained)
        # The weight of partial work is lowered already, so it must not count only the samples seen.
        abilities = self.abilities
        has_fewer_samples = not abilities.samples_unknown and training.samples < abilities.samples
        if report.fraction < 1 and has_fewer_samples:
            training = training._replace(samples=abilities.samples)
        fields = report.model_dump(exclude_unset=True) | training.training_fields()
        return UpdateReport(**fields)

    def _train(
        self,
        order: Order,
        file: WeightsFile,
        activity: Activity,
        request: RequestFile | None,
        private: PrivateSteps | None = None,
    ) -> tuple[Trained | None, UpdateReport]:
        """Call the task, and write its weights to ``file``.

        Return its result, or None if it has declined, and a report that still lacks the training's
        samples and metrics.
        """
        evaluated = None
        if order.evaluate and OrderKind.EVALUATE in self.abilities.tasks:
            evaluated = self._evaluate_before_training(order, file, request)

        # Gather the arguments, from the file or from the strategy's request.
        if request is None:
            method = "train"
            weights = file.tensors()
            extra: Weights = {}
            config = {}
        else:
            method = request.call.method
            weights, extra = request.arguments()
            config = deepcopy(request.call.config)
        epochs = ordered_epochs(order)
        slowdown = _Slowdown(self._slowdown_factor, activity.superseded)
        is_superseded, report_done = _make_callbacks(activity, slowdown)
        cutoff = None
        if self._may_stop_early(order, request):
            assert order.work is not None
            cutoff = Cutoff(order.work, activity, time.monotonic)
        work = Work(
            epochs,
            order.seed,
            order.round,
            is_superseded,
            report_done,
            private,
            extra=extra,
            config=config,
            time_is_up=None if cutoff is None else cutoff.is_reached,
            steps=self._local_steps and scale_steps(self._local_steps, epochs),
            # A private training is charged for each attempt, and begins again after a restart.
            checkpoints=activity.checkpoints if private is None else Checkpoints(),
        )

        began = time.monotonic()
        action = describe_training(request)
        # If the worker has a secret for its seeds, the seed also depends on these inputs.
        inputs = [method, repr(config), epochs, weights, extra]
        with self._user_code(action), self._seeded("train", order.seed, inputs=inputs):
            try:
                trained = self._call_task(method, weights, work)
            except DeclinedError as error:
                reason = str(error)
                log_event("declined", at="warning", round=order.round, method=method, reason=reason)
                declined = Decline.permanent(reason).text
                return None, _report(order, evaluated=None, samples=0, declined=declined)
        slowdown.wait()  # pauses only if a slow machine is simulated
        seconds = activity.resumed.seconds + time.monotonic() - began
        # Even if the task reports no progress, heartbeats must show that its training is over.
        if not activity.done and not activity.superseded.is_set():
            activity.report(1.0)

        # Write the trained weights to the file, unless the task was superseded: it may then have
        # returned anything.
        if not activity.superseded.is_set():
            with self._user_code(action):
                if not hasattr(trained, "weights"):
                    raise TaskRefusedError(
                        f"{method}() returned {type(trained).__name__}; return "
                        "fedcore.tasks.Trained(weights, samples) instead"
                    )
                file.overwrite(trained.weights, method=method)
            self._warn_of_unread_data()
        fraction = 1.0 if cutoff is None else cutoff.fraction
        return trained, _report(order, evaluated, seconds=seconds, fraction=fraction)

    def _warn_of_unread_data(self) -> None:
        """Warn once if the task has trained without asking for the data that is meant for it."""
        if self._expects_data_access and not self._context.has_shown_data_dir:
            log_task_line("warning: the task never read context.data_dir, so --data had no effect")
        self._expects_data_access = False

    def _may_stop_early(self, order: Order, request: RequestFile | None) -> bool:
        """Return whether a training may end with only a part of its work."""
        if order.work is None or order.work.min_fraction is None:
            return False
        # The coordinator is not trusted to have refused this combination.
        if request is not None and find_conflict([BALANCED, *request.options]):
            return False
        return self.abilities.partial_work

    def _evaluate_before_training(
        self, order: Order, file: WeightsFile, request: RequestFile | None
    ) -> ClientMetrics:
        """Evaluate the global model on copies, because the task may fine-tune it for that."""
        state = {name: value.copy() for name, value in self.state.items()}
        evaluate = partial(self._evaluate, order=order, version=order.round - 1)
        if request is None and self._relays_weights:
            evaluated = evaluate(file.tensors())
        elif request is None:
            evaluated = file.use_copy(evaluate)
        else:
            weights, _ = request.arguments()
            evaluated = evaluate(weights)
        # Undo the evaluation's changes to the state. The task holds this dict, so it is refilled in
        # place.
        self.state.clear()
        self.state.update(state)
        return evaluated

    def _call_task(self, method: str, weights: Weights, work: Work) -> Trained:
        if not self._has_strategy:
            train = prefer_in_place(self._task.train)
            return train(weights, work)
        samples = None if self.abilities.samples_unknown else self.abilities.samples
        return call_method(self._task, method, weights, work, samples)

    def evaluate(self, order: Order, file: WeightsFile) -> UpdateReport:
        """Evaluate the weights in ``file`` on the validation data."""
        began = time.monotonic()
        evaluated = self._evaluate(model_tensors(file.tensors()), order, order.round)
        seconds = time.monotonic() - began
        # Only now is it certain, because a task may load its data as late as this.
        if self._must_read_data and not self._context.has_shown_data_dir:
            raise WorkerExitError.invalid(
                "the task never reads context.data_dir, so it has not evaluated what --data "
                "names; load the data from that path"
            )
        return _report(order, evaluated, samples=self.abilities.samples, seconds=seconds)

    def _evaluate(self, weights: Weights, order: Order, version: int) -> ClientMetrics:
        # No validation data, or a private job that withholds its metrics.
        if OrderKind.EVALUATE not in self.abilities.tasks:
            return ClientMetrics(0, {})
        return self._evaluate_task(weights, order, version)

    def _evaluate_task(self, weights: Weights, order: Order, version: int) -> ClientMetrics:  # noqa: ARG002 - for the subclass
        with self._user_code("evaluation"), self._seeded("evaluate", version, inputs=[weights]):
            evaluated = self._task.evaluate(weights)  # type: ignore[attr-defined]  # ordered only from tasks that have it
            return read_evaluation(
                evaluated, self._worker_index, independent=self._has_independent_rows
            )

    def finish(self, order: Order, file: WeightsFile) -> UpdateReport:
        """Write the final weights to the model file, and give them to the task.

        An error is reported, and does not end the worker.
        """
        report = _report(order, None, samples=self.abilities.samples)
        model = model_file(file)
        try:
            with self._user_code("finish"), self._seeded("finish", inputs=[model.body]):
                if self._model_file is not None:
                    write_atomically(self._model_file, model.body, mode=0o600)
                if "finish" in self._methods:
                    cast("Finishes", self._task).finish(model.tensors())
        except WorkerExitError as error:
            return report.model_copy(update={"declined": error.status.message[:MAX_REASON_CHARS]})
        finally:
            if self._relays_weights:
                self._model_buffer_file.unlink(missing_ok=True)
        return report

    def annotate(self, report: UpdateReport, layout: Layout) -> UpdateReport:
        """Return the report with the task's notes and caveats. ``layout`` is the global model's."""
        if read_notes(self._task).whole_epochs:
            report = report.model_copy(update={"whole_epochs": True})
        if not self.caveats:
            return report

        caveats = CaveatList(self.caveats)
        for caveat in self.caveats:
            # Replace the caveat by one with only the tensor names that are in the global model,
            # so that the coordinator gets back nothing but names that it has sent.
            if caveat.rule.names_tensors:
                caveats.add(caveat.kind, *(name for name in layout.names if name in caveat.values))
        return report.model_copy(update={"caveats": tuple(caveats)})

    # -- around each call of the user's code -------------------------------------------------------

    def _seeded(self, *call: object, inputs: Sequence[object]) -> AbstractContextManager[None]:
        return seeded(
            *call,
            self._job_seed,
            self._task_index,
            secret=self._secret,
            inputs=[*inputs, self.state],
        )

    @contextmanager
    def _user_code(self, action: str) -> Iterator[None]:
        """Turn an exception from user code into a `WorkerExitError`."""
        try:
            yield
            # Report after each call: one order may make many, for simulated clients, for a
            # baseline, or to evaluate and then train.
            report_progress()
        except TaskInterruptedError:
            raise
        except BaseException as error:
            raise WorkerExitError(explain_failure(action, error, self._parameters)) from error


def _create(create_task: Callable[[Context], Task], context: _Context) -> Task:
    """Call an entrypoint, and explain its error if it has used a path of data that is None."""
    try:
        return create_task(context)
    except (TypeError, AttributeError) as error:
        has_no_data = context.has_shown_data_dir and context.data_dir is None
        # Python names the type of the wrong value only in the text of its error.
        if has_no_data and "NoneType" in str(error):
            raise TaskRefusedError(
                f"it reads context.data_dir, but this worker has no data; {HOW_TO_GIVE_DATA}"
            ) from error
        raise


def _release_agreed_values(
    profile: TaskProfile, welcome: Welcome, options: WorkerOptions
) -> dict[str, str] | None:
    """Return the values that may be stored in the model's file; None if not even hashes may."""
    has_hashes = bool(named_hashes(profile.fingerprint))
    is_guarded = options.belongs_to_site or options.has_demands or welcome.privacy is not None
    if is_guarded or not has_hashes:
        return None
    # Under masks, the coordinator learns no more of a single worker than it has to.
    return profile.agreed if welcome.masking is None else {}


def _offers_partial_work(welcome: Welcome, profile: TaskProfile) -> bool:
    """Return whether the worker registers as one that can stop early."""
    if welcome.privacy is not None:
        return False
    if profile.partial_work is not None:
        return profile.partial_work
    # A balanced job asks any task to stop, since one that goes on does no harm. In other jobs, the
    # offer would lead to advice that this task may be unable to follow.
    return welcome.min_fraction is not None


def _check_workload(terms: WorkTerms, profile: TaskProfile) -> None:
    """Raise `WorkerExitError` if the task would ignore a field of ``spec.workload``."""
    # A private task takes as many steps as `Work.private` has.
    counts_steps = profile.counts_steps or profile.private_batch_size
    if terms.local_steps and not counts_steps:
        raise WorkerExitError.invalid(
            "this task cannot count workload.steps; use workload.epochs or a TorchTask, or see "
            "docs/guides/algorithms.md"
        )
    if terms.proximal_mu and not profile.adds_proximal_term:
        raise WorkerExitError.invalid(
            "this task would ignore workload.proximalMu; remove it, use a TorchTask, or see "
            "docs/guides/algorithms.md"
        )


def explain_failure(action: str, error: BaseException, parameters: Mapping[str, str]) -> ExitStatus:
    """Return the exit status for an exception from user code.

    Its message has only text that FedCore wrote. Other text may contain data, and becomes the
    detail.
    """
    # These errors explain themselves, and need no traceback.
    if isinstance(error, WorkerExitError):
        return error.status
    if isinstance(error, InvalidParameterError):
        return _explain_parameter(error, parameters)
    if isinstance(error, NotPrivateError):
        return ExitStatus(ExitReason.INVALID, f"differential privacy: {error}")
    if isinstance(error, WeightsMismatchError):
        return ExitStatus(ExitReason.CRASHED, str(error), detail=error.detail)

    log_failure("task_failed", error, doing=action)
    if isinstance(error, MetricInputError):
        failure = "a metric got invalid input"
        return after_failure(ExitReason.CRASHED, action, failure, str(error))
    if isinstance(error, TaskSetupError):
        # A task that refuses the job would refuse it again after a restart.
        is_refusal = isinstance(error, TaskRefusedError)
        reason = ExitReason.INVALID if is_refusal else ExitReason.CRASHED
        return after_failure(reason, action, error.message, error.detail)
    return after_failure(ExitReason.CRASHED, action, describe_error(error), str(error))


def _explain_parameter(error: InvalidParameterError, parameters: Mapping[str, str]) -> ExitStatus:
    message = describe_error(error)
    # The name and value appear in the job, so the coordinator already knows them.
    if error.name in parameters:
        problem = f"{parameters[error.name]!r} is not allowed"
        if isinstance(error, UnknownParameterError):
            problem = "the task has no such parameter"
        message = f"spec.task.parameters.{error.name}: {problem} ({message})"
    return ExitStatus(ExitReason.INVALID, message, detail=str(error), cause=PublicCause.PARAMETER)


def base_id(order: Order) -> str:
    """Return the ID of an order's global model; empty if it has none."""
    return "" if order.base is None else order.base.id


def ordered_epochs(order: Order) -> float:
    """Return for how many epochs an order asks the task to train."""
    return 1.0 if order.work is None else order.work.epochs


def describe_training(request: RequestFile | None) -> str:
    """Return how messages name the work of an order to train: "training", or a task's method."""
    if request is None or request.call.method == "train":
        return "training"
    return f"{request.call.method}()"


def _report(order: Order, evaluated: ClientMetrics | None, **fields: Any) -> UpdateReport:
    evaluation = {} if evaluated is None else evaluated.evaluation_fields()
    return UpdateReport(base=base_id(order), **evaluation, **fields)


class _Context(Context):
    """A context that creates ``state_dir`` on first access, and notes an access to ``data_dir``.

    Most tasks never use their folder, and a process may simulate thousands of clients.
    """

    has_shown_data_dir = False

    def __getattribute__(self, name: str) -> Any:
        value = super().__getattribute__(name)
        if name == "state_dir":
            value.mkdir(mode=0o700, parents=True, exist_ok=True)
        elif name == "data_dir":
            object.__setattr__(self, "has_shown_data_dir", True)  # the dataclass is frozen
        return value


class _Slowdown:
    """Simulates a slow machine by stretching the time between calls to `wait` by ``factor``.

    Stops once ``interrupted`` is set.
    """

    def __init__(self, factor: float, interrupted: Event) -> None:
        self._factor = factor
        self._interrupted = interrupted
        self._resumed_at = time.monotonic()

    def wait(self) -> None:
        if self._factor > 1.0:
            worked = time.monotonic() - self._resumed_at
            self._interrupted.wait(worked * (self._factor - 1.0))
            self._resumed_at = time.monotonic()


def _make_callbacks(
    activity: Activity, slowdown: _Slowdown
) -> tuple[Callable[[], bool], Callable[[float], None]]:
    """Return the functions `Work.superseded` and `Work.report`."""

    def superseded() -> bool:
        slowdown.wait()
        return activity.superseded.is_set()

    def report(done: float) -> None:
        activity.report(float(done))
        slowdown.wait()
        report_progress()

    return superseded, report


def log_task_line(line: str) -> None:
    """Write a line for `fedcore.tasks.Context.log`, and leave a note if it is a warning."""
    log_event("task", message=line)
    # A task marks a warning with this prefix. It may pass any object that can be printed.
    text = str(line)
    if text.startswith("warning: "):
        leave_note("task_warning", text.removeprefix("warning: "))
