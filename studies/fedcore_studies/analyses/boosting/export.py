"""Write a model in XGBoost's JSON format, without XGBoost."""

from __future__ import annotations

import json
from functools import lru_cache
from itertools import accumulate
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore_studies.analyses.boosting.trees import NODE_FIELDS, iterations
from fedcore_studies.analyses.tables.encoding import DESCRIPTION, ModelDescription

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights

_NO_PARENT = 2**31 - 1


def to_xgboost(weights: Weights) -> str:
    """Return a model as JSON that XGBoost 3.1 or later loads.

    Parameters
    ----------
    weights : dict of ndarray
        The content of a run's model.safetensors or best.safetensors;
        `fedcore_studies.analyses.boosting.trees` gives shapes and dtypes.

    Returns
    -------
    str
        Its attributes ``categories`` and, in a classifier, ``classes`` list their names as JSON. A
        categorical feature is called ``NAME_code``, and is the position of the category in its
        list. XGBoost is not left to match names, because version 3.2 takes an unknown name for the
        next known one.
    """
    description = ModelDescription.from_tensor(weights[DESCRIPTION])
    features = description.features
    categories = {
        name: description.categories[name] for name in features if description.categories[name]
    }
    base = weights["base"].astype(np.float64)
    outputs = len(base)
    trees: list[str] = []
    for nodes in iterations(weights):
        fields = tuple(
            np.asarray(nodes[name], dtype).tobytes() for name, dtype in NODE_FIELDS.items()
        )
        trees += _write_trees(fields, len(nodes["left"]), outputs, len(features))

    objective: dict[str, Any] = {
        "name": "reg:squarederror",
        "reg_loss_param": {"scale_pos_weight": "1"},
    }
    if description.objective == "binary":
        objective["name"] = "binary:logistic"
        base = 1 / (1 + np.exp(-base))
    elif description.objective == "multiclass":
        objective = {
            "name": "multi:softprob",
            "softmax_multiclass_param": {"num_class": str(outputs)},
        }

    # XGBoost before 3.1 silently takes 0.5 instead of a list, or of a number with more than the
    # nine digits that a float32 needs.
    base_score = ",".join(f"{value:.8E}" for value in base.astype(np.float32))
    if outputs > 1:
        base_score = f"[{base_score}]"

    model = {
        "cats": {"enc": [], "feature_segments": [], "sorted_idx": []},
        "gbtree_model_param": {"num_parallel_tree": "1", "num_trees": str(len(trees))},
        "iteration_indptr": list(range(0, len(trees) + 1, outputs)),
        "tree_info": list(range(outputs)) * (len(trees) // outputs),
        "trees": None,
    }
    attributes = {"categories": json.dumps(categories)}
    if description.classes:
        attributes["classes"] = json.dumps(description.classes)
    learner = {
        "attributes": attributes,
        "feature_names": [f"{name}_code" if name in categories else name for name in features],
        "feature_types": ["c" if name in categories else "float" for name in features],
        "gradient_booster": {"model": model, "name": "gbtree"},
        "learner_model_param": {
            "base_score": base_score,
            "boost_from_average": "0",
            "num_class": str(outputs if outputs > 1 else 0),
            "num_feature": str(len(features)),
            "num_target": "1",
        },
        "objective": objective,
    }
    text = json.dumps(
        {"learner": learner, "version": [3, 1, 0]}, ensure_ascii=False, separators=(",", ":")
    )

    # The trees are text already, so they are spliced in.
    before, _, after = text.rpartition('"trees":null')
    numbered = (f'{tree[:-1]},"id":{number}}}' for number, tree in enumerate(trees))
    return f'{before}"trees":[{",".join(numbered)}]{after}'


@lru_cache(maxsize=2048)  # the strategy exports the whole model after each iteration
def _write_trees(fields: tuple[bytes, ...], count: int, outputs: int, features: int) -> list[str]:
    """Return the JSON of an iteration's trees, given the bytes of its ``count`` nodes."""
    nodes: dict[str, NDArray[Any]] = {
        name: np.frombuffer(field, dtype)
        for (name, dtype), field in zip(NODE_FIELDS.items(), fields, strict=True)
    }
    nodes["subset"] = nodes["subset"].reshape(count, -1)
    return [
        json.dumps(_tree(nodes, root, features), separators=(",", ":")) for root in range(outputs)
    ]


def _tree(nodes: Weights, root: int, features: int) -> dict[str, Any]:
    """Take one tree out of an iteration's table, and number its nodes from 0."""
    children = nodes["left"].tolist()
    members = [root]
    parents = [_NO_PARENT]
    left = []
    for position, node in enumerate(members):  # breadth first: the list grows
        left.append(len(members) if children[node] else -1)
        if children[node]:
            members += [children[node], children[node] + 1]
            parents += [position, position]
    tree = {name: array[members] for name, array in nodes.items()}
    by_category = tree["subset"].any(axis=1)
    subsets = np.unpackbits(tree["subset"][by_category], axis=1, bitorder="little")
    sizes = subsets.sum(axis=1).tolist()
    return {
        "base_weights": tree["value"].tolist(),
        "categories": np.nonzero(subsets)[1].tolist(),
        "categories_nodes": np.flatnonzero(by_category).tolist(),
        "categories_segments": [0, *accumulate(sizes)][:-1],
        "categories_sizes": sizes,
        "default_left": tree["default_left"].astype(int).tolist(),
        "left_children": left,
        "loss_changes": tree["gain"].tolist(),
        "parents": parents,
        "right_children": [child + 1 if child > 0 else -1 for child in left],
        "split_conditions": np.where(tree["left"] > 0, tree["threshold"], tree["value"]).tolist(),
        "split_indices": tree["feature"].tolist(),
        "split_type": by_category.astype(int).tolist(),
        "sum_hessian": tree["cover"].tolist(),
        "tree_param": {
            "num_deleted": "0",
            "num_feature": str(features),
            "num_nodes": str(len(members)),
            "size_leaf_vector": "1",
        },
    }
