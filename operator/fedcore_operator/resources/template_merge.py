"""Merge pod templates over the defaults.

`fedcore.spec.pod_checks` runs first, so that `strategic_merge` can rely on the shape of a template.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


_MERGE_KEYS: dict[str, tuple[str, ...]] = {
    "containers": ("name",),
    "initContainers": ("name",),
    "volumes": ("name",),
    "env": ("name",),
    "volumeMounts": ("mountPath",),
    "ports": ("name",),
    "imagePullSecrets": ("name",),
    "tolerations": ("key", "effect"),
}
"""Fields that identify an entry, by the name of the list."""
_MERGED_ENTRIES = {"containers", "initContainers"}
"""Lists whose entries are merged. In other lists the user's entry replaces ours, since a volume,
variable or mount can have one source."""


def find_pull_secrets(default: Mapping[str, Any], user: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the field ``imagePullSecrets`` of two merged pod templates, if they have it."""
    match strategic_merge(default, user or {}):
        case {"spec": {"imagePullSecrets": list(secrets)}}:
            return {"imagePullSecrets": secrets}
    return {}


def strategic_merge(default: Mapping[str, Any], user: Mapping[str, Any]) -> dict[str, Any]:
    """Return the default with the user's values merged over it, as `kubectl apply` does.

    The arguments are not changed.

    Maps are merged by key. Lists in `_MERGE_KEYS` are merged by those keys, the default's entries
    first. Other lists are replaced.
    """
    merged = dict(default)
    for name, value in user.items():
        current: Any = merged.get(name)
        if _are_mergeable_maps(current, value):
            merged[name] = strategic_merge(current, value)
        elif isinstance(current, list) and isinstance(value, list) and name in _MERGE_KEYS:
            merged[name] = _merge_lists(current, value, name)
        else:
            merged[name] = value
    return merged


def _are_mergeable_maps(current: Any, value: Any) -> bool:
    """Return whether both values are maps that can be merged by key."""
    if not (isinstance(current, dict) and isinstance(value, dict)):
        return False
    # A probe may have only one type, so a probe of another type replaces ours.
    probe_types = {"httpGet", "exec", "tcpSocket", "grpc"}
    our_type = probe_types & current.keys()
    their_type = probe_types & value.keys()
    return not our_type or not their_type or our_type <= their_type


def _merge_lists(default: Sequence[Any], user: Sequence[Any], name: str) -> list[Any]:
    keys = _MERGE_KEYS[name]
    merged = list(default)
    positions = {_key(entry, keys): position for position, entry in enumerate(merged)}
    for entry in user:
        position = positions.setdefault(_key(entry, keys), len(merged))
        if position == len(merged):
            merged.append(entry)
        elif name in _MERGED_ENTRIES and isinstance(entry, dict):
            merged[position] = strategic_merge(merged[position], entry)
        else:
            merged[position] = entry
    return merged


def _key(entry: Any, keys: tuple[str, ...]) -> tuple[Any, ...]:
    return tuple(entry.get(key) for key in keys) if isinstance(entry, dict) else (repr(entry),)
