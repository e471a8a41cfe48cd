"""A script's model that is a PyTorch module."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from fedcore.integrations.scripts.checks.loop_checks import LoopChecks, find_optimizers
from fedcore.integrations.scripts.checks.saved_models import MARKER_VALUES, choose_marker_tensor
from fedcore.integrations.scripts.files import DeferredArray
from fedcore.integrations.scripts.opacus import is_from_opacus
from fedcore.integrations.scripts.script_side import step_hooks
from fedcore.integrations.scripts.script_side.model import ScriptModel
from fedcore.integrations.scripts.script_side.optimizers import AddedGroups, PendingGradients
from fedcore.integrations.scripts.script_side.settings import InitialSettings
from fedcore.protocol.caveats import CaveatKind, CaveatList
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.torch.fedprox import ProximalTerm
from fedcore.tasks.torch.model_checks import is_mostly_frozen
from fedcore.tasks.torch.precision import half_precision_parameters
from fedcore.tasks.torch.scaffold import ControlVariates, has_control_variates
from fedcore.tasks.torch.shards import own_shard
from fedcore.tasks.torch.sharing import FrozenTensors, Share, TensorSharing, default_share
from fedcore.tasks.torch.state import (
    list_names,
    loaded_tensors,
    named_tensors,
    tensor_roles,
    to_array,
    to_state,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from torch.optim import Optimizer

    from fedcore.tasks.local_round import GradientRule, LocalRound
    from fedcore.tasks.task import Weights, Work


class TorchModel(ScriptModel):
    """Sends the tensors of a module that ``share`` selects.

    ``objects`` are the others that the script has passed to its loop.
    """

    def __init__(self, module: nn.Module, share: Share | None, objects: Sequence[Any]) -> None:
        self.value = module
        _refuse_other_sharding(module)
        self._module = _unwrap(module)
        _refuse_lazy_layers(self._module)
        self._initial_flags = {
            name: InitialSettings(dict(enumerate(flags))) for name, flags in self._flags().items()
        }
        self._first_trained = self._flags()["requires_grad"]
        self._sort_tensors(share, objects)
        self._watch_steps(objects)

    def _sort_tensors(self, share: Share | None, objects: Sequence[Any]) -> None:
        """Sort the tensors into those that are sent, those that stay here, and frozen ones."""
        module = self._module
        tensors = named_tensors(module)
        self._names = set(tensors)
        self._has_default_share = share is None
        if share is None:
            share = default_share(module)
        self._sharing = TensorSharing(module, share, frozen_parts_train=True)

        # Of the tensors that are sent, buffers and frozen ones have a role. The others are trained.
        sent = self._sharing.sent
        self.roles = _roles(module, sent, objects)
        self._trained = {name: tensors[name] for name in sent if name not in self.roles}

        # Personal tensors are trained, but stay at this worker.
        self.personal = [*self._sharing.personal, *_other_trained_tensors(module, objects)]
        self.has_personal_head = self._sharing.has_personal_head

        # Frozen tensors are not sent either, so the workers compare a hash of them.
        self.frozen = self._sharing.frozen
        self._frozen = FrozenTensors(module, self.frozen)
        self.fingerprint = self._frozen.fingerprint

    def _watch_steps(self, objects: Sequence[Any]) -> None:
        """From now on, let each step of an optimizer call `before_step` and `after_step`."""
        module = self._module
        optimizers = [value for value in objects if isinstance(value, torch.optim.Optimizer)]
        self._checks = LoopChecks(module, objects, self._trained)

        # What a restart needs beside the optimizers' own state.
        self._gradients = PendingGradients(module)
        self._groups = [AddedGroups(module, optimizer) for optimizer in optimizers]

        # The loop counts the steps of the first optimizer, or of one that it wraps.
        self._counted_optimizers = find_optimizers(optimizers[:1])
        self._scalers = _find_scalers(objects)
        self._on_step: Callable[[], None] = lambda: None

        self.local_round: LocalRound | None = None
        step_hooks.listeners().add(self)

    def check_proximal_term(self, mu: float) -> None:
        """Accept any coefficient of FedProx, which works with every PyTorch model."""

    def gradient_rules(self, work: Work, mu: float, state: Weights) -> list[GradientRule]:
        """Return FedProx and SCAFFOLD, if the job has them.

        They keep arrays with the shapes and dtypes of the parameters in ``state``.
        """
        rules: list[GradientRule] = []
        if mu:
            rules.append(ProximalTerm(self._trained.values(), mu))
        if has_control_variates(work):
            rules.append(ControlVariates(named_tensors(self._module), work, state))
        return rules

    def follow(self, local_round: LocalRound | None) -> None:
        """Apply the rules of a round to the script's steps from now on, or no rules."""
        self.local_round = local_round

    def report_steps(self, on_step: Callable[[], None]) -> bool:
        """Call ``on_step`` after each step of the first optimizer; return whether there is one."""
        self._on_step = on_step
        # A script counts a step that its scaler has skipped, and so does its scheduler.
        for scaler in self._scalers:
            step_hooks.watch_scaler(scaler, self._count_step)
        return bool(self._counted_optimizers)

    def before_step(self, optimizer: Optimizer) -> None:
        """Check what has happened to the weights since the last step."""
        self._checks.erasure.before_step(optimizer)

    def after_step(self, optimizer: Optimizer) -> None:
        """Check and count a step."""
        self._gradients.after_step(optimizer)
        self._checks.after_step(optimizer)
        self._count_step(optimizer)

    def _count_step(self, optimizer: Optimizer) -> None:
        """Report a step to the loop if it is one of the first optimizer."""
        if any(optimizer is counted for counted in self._counted_optimizers):
            self._on_step()

    def caveats(self) -> CaveatList:
        """Return what is wrong with the model before any training."""
        caveats = CaveatList()
        if half_precision_parameters(self._module):
            caveats.add(CaveatKind.HALF_PRECISION)
        tensors = named_tensors(self._module)
        sent = {name: tensors[name] for name in self._sharing.sent}
        if self._has_default_share and is_mostly_frozen(sent, self.roles):
            caveats.add(CaveatKind.FROZEN_BASE)
        return caveats

    def must_change(self, rounds: int) -> bool:  # noqa: ARG002 - a warm-up may start at a rate of 0
        """Return whether an optimizer has stepped parameters that the script has not passed."""
        return self._checks.has_trained_other

    def weights(self) -> Weights:
        """Return the tensors that are sent; bfloat16 becomes float32.

        They share the module's memory, or else are a `DeferredArray`.

        Raises
        ------
        TaskRefusedError
            A frozen tensor has changed, or tensors were added or removed, so these tensors no
            longer describe the model.
        """
        added_or_removed = self._names ^ named_tensors(self._module).keys()
        if added_or_removed:
            raise TaskRefusedError(
                "the loop has added or removed tensors of the model: "
                f"{list_names(added_or_removed)}; do that before the loop"
            )
        self._frozen.check()
        tensors = named_tensors(self._module)
        return {name: self._lend(tensors[name]) for name in self._sharing.sent}

    def _lend(self, tensor: torch.Tensor) -> Any:
        """Return a tensor as an entry of `weights`."""
        return to_array(tensor) if _is_numpy_compatible(tensor) else defer(tensor)

    def load(self, weights: Weights) -> None:
        """Copy arrays with the names, shapes and dtypes of `weights` into the module."""
        self._sharing.load(weights, {})
        self._checks.after_load()

    def before_send(self) -> list[str]:
        """Check a round's training, and return the names of the tensors that should change."""
        return self._checks.before_send()

    def has_stepped(self) -> bool:
        """Return whether an optimizer is known to have taken a step since `load`."""
        return self._checks.has_stepped

    def has_unsaved_optimizer(self) -> bool:
        """Return whether an optimizer with a state has stepped that the script has not passed."""
        return self._checks.has_unsaved_optimizer

    def is_replaceable(self) -> bool:
        """Return False with personal tensors, or once the loop has frozen or unfrozen any."""
        has_added_groups = any(groups.state_dict() for groups in self._groups)
        if has_added_groups or self._flags()["requires_grad"] != self._first_trained:
            return False
        return not (self.personal or self.has_unsaved_optimizer() or self.has_uneven_inputs())

    def has_uneven_inputs(self) -> bool:
        """Return whether the script has used ``join`` of ``DistributedDataParallel``."""
        join_settings = getattr(self.value, "_join_config", None)
        return bool(getattr(join_settings, "enable", False))

    def has_local_average(self) -> bool:
        """Return whether the script is known to keep a moving average of its local weights."""
        return self._checks.moving_average.has_local_average()

    def marker(self) -> bytes:
        """Return the bytes by which the current weights can be recognized in a file."""
        sizes = {name: tensor.numel() for name, tensor in self._trained.items()}
        name = choose_marker_tensor(sizes)
        return b"" if name is None else _marker(self._trained[name])

    def all_markers(self) -> list[bytes]:
        """Return a `marker` for each trained tensor."""
        return list(map(_marker, self._trained.values()))

    def differing_tensors(self, loaded: Weights) -> list[str]:
        """Return the names of the tensors that have changed since these arrays were loaded.

        The arrays have the module's shapes, and are rounded to its dtypes. A tensor that is gone,
        as after merging an adapter, does not count.
        """
        return [
            name
            for name, tensor in loaded_tensors(self._module, loaded).items()
            if not tensor.detach().cpu().equal(torch.tensor(loaded[name]).to(tensor.dtype))
        ]

    def saving_line(self) -> str:
        """Return a line of Python that would save such a model."""
        module = self._module
        # The `save_pretrained` of diffusers writes an adapter in a form that it cannot load.
        if hasattr(module, "save_lora_adapter") and hasattr(module, "peft_config"):
            return 'model.save_lora_adapter("adapter")'
        if hasattr(module, "save_pretrained"):
            return 'model.save_pretrained("model")'
        if hasattr(type(module), "on_save_checkpoint"):  # Lightning
            return 'trainer.save_checkpoint("model.ckpt")'
        if "fastai.learner" in sys.modules:
            return 'learner.export(Path("model.pkl").absolute())'
        return 'torch.save(model.state_dict(), "model.pt")'

    def memory(self) -> Weights:
        """Return those of `weights` that share the module's memory."""
        tensors = {
            name: tensor
            for name, tensor in named_tensors(self._module).items()
            if _is_numpy_compatible(tensor)
        }
        return {name: to_array(tensors[name]) for name in self._sharing.sent if name in tensors}

    def drop_gradients(self) -> None:
        """Free the gradients."""
        self._module.zero_grad(set_to_none=True)

    def release(self) -> None:
        """Leave the model to the code after the loop."""
        step_hooks.listeners().discard(self)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Switch to evaluation mode, until the state is loaded again, and compute no gradients."""
        self._module.eval()
        with torch.no_grad(), self._checks.evaluating():
            yield

    def state_dict(self) -> object:
        """Return the mode of each submodule, which parameters are trained, their pending gradients,
        and the personal tensors.
        """
        return {
            "flags": self._flags(),
            "initial_flags": {name: flags.save() for name, flags in self._initial_flags.items()},
            "groups": [groups.state_dict() for groups in self._groups],
            "gradients": self._gradients.state_dict(),
            "personal": self._arrays(self._sharing.personal),
        }

    def load_state_dict(self, state: Any) -> None:
        """Restore what `state_dict` has returned."""
        # A flag that training has left alone follows the code, which may have been edited.
        flags = {}
        for name, initial in self._initial_flags.items():
            restored = dict(enumerate(state["flags"][name]))
            edits = initial.find_edits(state["initial_flags"][name], restored)
            flags[name] = [edits.get(number, flag) for number, flag in restored.items()]
        for part, training in zip(self._module.modules(), flags["training"], strict=True):
            part.training = training
        for parameter, requires_grad in zip(
            self._module.parameters(), flags["requires_grad"], strict=True
        ):
            parameter.requires_grad = requires_grad
        for groups, saved in zip(self._groups, state["groups"], strict=True):
            groups.load_state_dict(saved)
        self._gradients.load_state_dict(state["gradients"])
        if state["personal"]:
            self._load_personal(state["personal"])

    def _flags(self) -> dict[str, list[bool]]:
        """Return the mode of each submodule, and whether each parameter is trained."""
        return {
            "training": [part.training for part in self._module.modules()],
            "requires_grad": [parameter.requires_grad for parameter in self._module.parameters()],
        }

    def _load_personal(self, arrays: Weights) -> None:
        to_state(self._module, arrays, partial=True)

    def _arrays(self, names: Sequence[str]) -> Weights:
        """Return the module's tensors of these names as arrays, or its shards of them."""
        tensors = named_tensors(self._module) if names else {}
        return {name: to_array(own_shard(tensors[name])) for name in names}


def _find_scalers(objects: Sequence[Any]) -> list[Any]:
    """Return the ``GradScaler`` objects, also those in Accelerate's optimizers and in plugins."""
    candidates: list[Any] = [*objects, *(getattr(value, "scaler", None) for value in objects)]
    return [value for value in candidates if hasattr(value, "unscale_") and value.is_enabled()]


def _marker(tensor: torch.Tensor) -> bytes:
    """Return the raw bytes of a tensor's first values."""
    values = own_shard(tensor).flatten()[:MARKER_VALUES]
    return values.cpu().contiguous().view(torch.uint8).numpy().tobytes()


def _is_numpy_compatible(tensor: torch.Tensor) -> bool:
    return tensor.is_cpu and tensor.dtype != torch.bfloat16


def defer(tensor: torch.Tensor) -> DeferredArray:
    """Return what stands for a tensor's array, of the same shape; bfloat16 becomes float32."""
    dtype = to_array(torch.empty(0, dtype=tensor.dtype, device="cpu")).dtype
    return DeferredArray(tuple(tensor.shape), dtype, partial(to_array, tensor))


def _class_names(module: nn.Module) -> set[str]:
    """Return the names of the classes of all parts and parameters, and of their base classes."""
    classes = {type(part) for part in (*module.modules(), *module.parameters())}
    return {base.__name__ for own in classes for base in own.__mro__}


def uses_fsdp2(module: nn.Module) -> bool:
    """Return whether ``fully_shard`` was applied to a module, or to a part of it."""
    return "FSDPModule" in _class_names(module)


def _refuse_other_sharding(module: nn.Module) -> None:
    """Raise `TaskRefusedError` if anything but FSDP2 has divided a module among processes."""
    names = _class_names(module)
    if names & {"FullyShardedDataParallel", "ShardedTensor"}:
        problem = "FullyShardedDataParallel (FSDP1)"
    elif "DeepSpeedEngine" in names:
        problem = "DeepSpeed"
    elif "DTensor" in names and "FSDPModule" not in names:
        problem = "tensor parallelism"
    else:
        return
    raise TaskRefusedError(
        f"{problem} cannot be used in a federated job; shard the model with fully_shard (FSDP2), "
        "as in docs/guides/large-models.md"
    )


def _refuse_lazy_layers(module: nn.Module) -> None:
    """Raise `TaskRefusedError` if a layer will create its weights only when it is first run."""
    if any(map(nn.parameter.is_lazy, module.parameters())):
        raise TaskRefusedError(
            "the model has lazy layers without weights; run it on one batch before the loop"
        )


def _other_trained_tensors(module: nn.Module, objects: Sequence[Any]) -> Iterator[str]:
    """Yield the names of the trained parameters of the modules that are passed beside the model."""
    own = set(module.parameters())
    for other in objects:
        if isinstance(other, nn.Module):
            for name, parameter in other.named_parameters(type(other).__name__):
                if parameter.requires_grad and parameter not in own:
                    yield name


def _roles(module: nn.Module, sent: Sequence[str], objects: Sequence[Any]) -> dict[str, str]:
    """Return the roles of the tensors that are sent.

    A frozen parameter that an optimizer holds counts as trained: it may be unfrozen.
    """
    trained: set[int] = set()
    for optimizer in objects:
        for group in getattr(optimizer, "param_groups", ()):
            trained.update(map(id, group["params"]))
    # If no parameter needs a gradient, the script updates them by hand.
    if not any(parameter.requires_grad for parameter in module.parameters()):
        trained = {id(parameter) for parameter in module.parameters()}
    tensors = named_tensors(module)
    return tensor_roles({name: tensors[name] for name in sent if id(tensors[name]) not in trained})


def _unwrap(module: nn.Module) -> nn.Module:
    """Remove the wrappers whose prefixes would change the names of the tensors.

    These are the wrappers for several devices, of ``torch.compile``, and of Opacus.
    """
    if isinstance(module, nn.DataParallel | nn.parallel.DistributedDataParallel):
        return _unwrap(module.module)
    wrapped_names = {"_module", "module"} if is_from_opacus(module) else {"_orig_mod"}
    for name, child in module.named_children():
        if name in wrapped_names:
            return _unwrap(child)
    return module
