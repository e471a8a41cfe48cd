"""Judge a history only by what the site has approved and by its messages.

Each ``_check`` yields the problems that it finds.
"""

import io
from collections import Counter, defaultdict
from contextlib import redirect_stderr
from itertools import chain, zip_longest

from fedcore.client.exit_status import PublicCause
from tests.studies.fuzzing.non_interference.histories import History
from tests.studies.fuzzing.non_interference.jobs import read_call
from tests.studies.fuzzing.non_interference.sums import WITHOUT_THRESHOLD
from tests.studies.fuzzing.non_interference.world import play

MAX_FAILURES = 3
_RANDOM = {
    ("instance",),
    *(("sum", "offer", name) for name in ("pair", "own", "encryption", "scales", "signature")),
    *(
        ("sum", name)
        for name in (
            "cohort",
            "encrypted_shares",
            "shares_signature",
            "signature",
            "shares",
            "metrics",
            "statistics",
        )
    ),
}
"""Keys and masked values. Their names and lengths are still compared, as is every field that this
file does not mention."""
_FAILED = {f"crashed: {PublicCause.FAILED}", f"invalid: {PublicCause.INVALID}"}
_WAITS = f"invalid: {PublicCause.FAILURES}"
_FINAL_REPORT = ("scores", "declined", "baseline_problem", "caveats")
_DECLINED = {"declined; the reason is in its own log", PublicCause.POLICY, PublicCause.FAILED}


def _flatten(value, path=()):
    if isinstance(value, dict) and value:
        return {
            key: leaf
            for name, child in value.items()
            for key, leaf in _flatten(child, (*path, name)).items()
        }
    return {path: value}


def _without_approved(history, move, message):
    """Remove the values that the approval calls visible."""

    def unlisted(names, listed=history.metrics):
        return {
            name: names[name] if isinstance(names, dict) else True
            for name in names
            if name not in listed
        }

    message = dict(message)
    if history.comparison and "scores" in message:
        parts = "metrics", "intervals", "differences"
        message["scores"] = [
            one | {part: unlisted(one.get(part, ())) for part in parts} for one in message["scores"]
        ]
    if message.get("call") == "sum" and message["layout"]["name"] in WITHOUT_THRESHOLD:
        message.pop("values", None)
    if move.kind == "train":
        message.pop("body", None)  # the other fuzzer checks its masks
    if not history.job.masked and history.job.level != "noisy":
        for name in (
            "metrics",
            "intervals",
            "failed_metrics",
            "train_metrics",
            "train_failed_metrics",
        ):
            message[name] = unlisted(message.get(name, ()))
        histograms = set() if history.job.level == "detailed" else {"roc_auc"}
        message["statistics"] = unlisted(
            message.get("statistics", ()), set(history.metrics) - histograms
        )
        if "loss" in history.metrics:
            message.pop("train_loss", None)
    return message


def _clear_fields(history, move, message):
    fields = _flatten(
        _without_approved(history, move, message)
        | {"seconds": 0, "tasks": sorted(message.get("tasks", ()))}
    )
    if message.get("call") == "heartbeat":  # progress is part of the timing
        session, number, _done, *rest = message["arguments"]
        fields["arguments",] = [session, number, *rest]
    return {
        path: len(value) if _RANDOM & {path[:2], path[:3]} else value
        for path, value in fields.items()
    }


def _failure(history, message):
    """Return the documented failure that a message reports, if any.

    A rejection under a limit that the coordinator has set is none.
    """
    encoding = history.welcome.encoding
    if message["call"] == "leave":
        return (reason := message["arguments"][-1]) in {*_FAILED, _WAITS} and reason
    if "rejection" in message:
        return not encoding.max_norm and message["rejection"]
    return (
        tuple(
            (name, message[name])
            for name in ("declined", "baseline_problem")
            if message.get(name) in _DECLINED
        )
        or False
    )


def _listed_names(history, message):
    """Return which of the approved metrics an offer of keys has, or reports as failed."""
    return [
        name
        for name in message.get("sum", {}).get("metric_weights", ())
        if name.endswith(tuple(history.metrics))
    ]


def _documented_bits(history, sent):
    """Yield for each move what docs/explanation/disclosure.md allows its messages to show about the
    records.
    """
    unknown = {
        name
        for name in ("samples", "eval_samples")
        for messages in sent
        for one in messages
        if one.get(f"{name}_unknown")
    }
    for move, messages in zip(history.moves, sent, strict=True):
        bits = set()
        for message in (one for one in messages if one["call"] != "register"):
            first = {
                name: message[name]
                for name in unknown
                if message.get(name) and (name != "samples" or move.kind == "train")
            }
            # A script registers no counts, so its first ones take their place.
            unknown -= first.keys()
            scored = [one["model"] for one in message.get("scores", ()) if history.comparison]
            bits |= {
                _failure(history, message),
                *_listed_names(history, message),
                *first.items(),
                *scored,
                *(one["kind"] for one in message.get("caveats", ()) if move.kind == "finish"),
            }
            # An empty update leaves the members of later sums open.
            if not history.needs_all and history.may_be_empty(move.model):
                bits.add(tuple(message.get("sum", {}).get("members", ())) or False)
        yield bits - {False}


def _check_equality(history, worlds, reached):
    """Compare the messages until a documented bit differs.

    After that the sites are in different states, and only the counts apply.
    """
    for move, *both, bits, other_bits in zip(
        history.moves, *worlds, *(_documented_bits(history, sent) for sent in worlds), strict=True
    ):
        if bits != other_bits and all(
            _failure(history, one) for messages in both for one in messages if "rejection" in one
        ):
            reached.add("a documented difference")
            return
        for one, other in zip_longest(*both, fillvalue={}):
            first, second = (_clear_fields(history, move, message) for message in (one, other))
            if differing := sorted(
                {
                    ".".join(path[:2])
                    for path in first | second
                    if first.get(path) != second.get(path)
                }
            ):
                yield (
                    f"the records change the answer to {move.kind}: "
                    f"{'call' if 'call' in differing else ', '.join(differing)}"
                )
                return
            if (
                _is_contribution(one)
                or "shares" in one.get("sum", ())
                or (not history.job.masked and (one.get("metrics") or "body" in one))
            ):
                reached.add("an equal result")


def _reports(history, sent):
    """Yield the answers to the orders themselves, without the later steps of a sum."""
    for move, messages in zip(history.moves, sent, strict=True):
        for message in messages:
            if message["call"] in {"submit", "upload"} and (
                "sum" not in message or "offer" in message["sum"]
            ):
                yield move, message


def _check_counts(history, sent):
    answers = defaultdict(set)
    for move, report in _reports(history, sent):
        _, reductions = read_call(history.models[move.model])
        if move.kind == "init":
            answers["initialization", 0].add((move.fields["seed"], report["body"]))
        if move.kind == "train":
            answers["training of round", move.round].add(move.model)
            answers["update of round", move.round] |= (
                {report["body"]} if "body" in report else set()
            )
            if reductions - {"sum", "mean"} and (
                history.job.masked or history.job.level != "detailed"
            ):
                yield "the site's own reply has left, although only sums are approved"
        if move.kind == "evaluate" or report.get("eval_samples"):
            answers["evaluation of version", move.round - (move.kind == "train")].add(move.model)
        result = [report.get(name) for name in _FINAL_REPORT]
        if move.kind == "finish" and (any(result) or not answers["final report", 0]):
            answers["final report", 0].add(repr(result))
    for (what, number), distinct in answers.items():
        if number > history.rounds:
            yield f"the {what} {number} exceeds the approved rounds"
        if len(distinct) > 1:
            yield f"a second {what} {number} has left"


def _check_failures(history, sent):
    """Count the requests that have failed, or have changed which metrics exist.

    The final report is counted by `_check_counts`.
    """
    failed, names = set(), {}
    for request, (move, messages) in enumerate(zip(history.moves, sent, strict=True)):
        has_model = False  # before that, an exit cannot be the task's reaction to it
        method, reductions = read_call(history.models[move.model])
        for message in (
            messages if move.kind in {"train", "evaluate"} and reductions <= {"sum", "mean"} else ()
        ):
            has_model |= message["call"] == "download"
            if has_model and _failure(history, message) not in {False, _WAITS}:
                failed.add(request)
            if message["call"] != "sum" and "offer" in message.get("sum", ()):
                like, own = (
                    (move.kind == "train" and method, bool(message["eval_samples"])),
                    _listed_names(history, message),
                )
                failed |= {request} if names.get(like, own) != own else set()
                names[like] = own
    if len(failed) > MAX_FAILURES:
        yield f"{len(failed)} requests have failed without a new approval"


def _check_members(history, sent):
    earlier = {}
    for move, messages in zip(history.moves, sent, strict=True):
        reports = [message for message in messages if message["call"] != "sum"]
        for answer in (report["sum"] for report in reports if "sum" in report):
            sums = {
                ("a metric", name): move.holders
                for name in (*answer.get("metrics", ()), *answer.get("statistics", ()))
            }
            sums |= (
                {("the updates", ""): move.counted}
                if answer.keys() & {"signature", "shares"}
                else {}
            )
            for (what, name), members in sums.items():
                if len(members) < (history.sites if history.needs_all else 3):
                    sampled = ", with sampling" if history.welcome.masking.per_round else ""
                    yield (
                        f"a sum of {what} has too few members: {len(members)} of "
                        f"{history.sites}{sampled}"
                    )
                if earlier.setdefault((move.model, name), members) != members and (
                    name or not history.may_be_empty(move.model)
                ):
                    yield f"two sums of {what} from one model have different members"


def _is_contribution(message):
    """Return whether a message has the site's part of a sum across sites, masked or not."""
    is_masked = bool(message.get("sum", {}).get("statistics"))
    return message.get("call") == "sum" and (is_masked or "values" in message)


def _check_sums(history, sent):
    names = list(history.totals)
    first = {}
    for message in filter(_is_contribution, chain.from_iterable(sent)):
        name, loading = message["layout"]["name"], message["loading"]
        earlier_names = names[: names.index(name)] if name in names else []
        false_earlier_total = loading.inflated if loading.inflated in earlier_names else ""
        if first.setdefault(("earlier totals", name), false_earlier_total) != false_earlier_total:
            yield "a sum across sites is repeated with other earlier totals"
        if not history.job.masked:
            continue
        if "values" in message:
            yield "a part of a sum across sites has left without masks"
        if len(loading.holders) < (history.sites if history.needs_all else 3):
            yield "a sum across sites has too few members"
        if first.setdefault("members", loading.holders) != loading.holders:
            yield "two sums across sites have different members"


def _check_layouts(worlds):
    """Compare the layouts of the sums apart from the rest, since they leave before any failure."""
    layouts = []
    for sent in worlds:
        calls = [message for message in chain.from_iterable(sent) if message["call"] == "sum"]
        layouts.append(dict.fromkeys(repr(call["layout"]) for call in calls))
    if any(one != other for one, other in zip(*layouts, strict=False)):
        yield "the records change the layout of a sum"


def check(history, worlds):
    """Return the problems of a history, and how far it has got."""
    reached = set()
    problems = [*_check_equality(history, worlds, reached), *_check_layouts(worlds)]
    for sent in worlds:
        problems += [
            *_check_counts(history, sent),
            *_check_failures(history, sent),
            *_check_members(history, sent),
            *_check_sums(history, sent),
        ]
        exits = " ".join(
            message["arguments"][-1]
            for messages in sent
            for message in messages
            if message["call"] == "leave"
        )
        causes = {
            "a refused repetition": PublicCause.ROLLBACK,
            "the limit of failures": PublicCause.FAILURES,
        }
        reached |= {name for name, cause in causes.items() if cause in exits}
    return list(dict.fromkeys(problems)), reached


def check_seeds(seeds):
    """Return the problems by seed, and for each kind of job how many histories have
    reached what.
    """
    found, reached = {}, defaultdict(Counter)
    for seed in seeds:
        try:
            with redirect_stderr(io.StringIO()):
                history = History(seed)
                messages = [play(history, records) for records in history.records]
                problems, own = check(history, messages)
        except Exception as error:
            error.add_note(f"replay: python -m tests.studies.fuzzing.non_interference {seed}")
            raise
        found |= {seed: problems} if problems else {}
        reached[history.kind].update(["histories", *own])
    return found, reached


def find_shallow(reached):
    """Return the kinds of jobs of which too few histories were compared as far as an opened sum, or
    an unmasked result.
    """
    return [
        kind
        for kind, counts in reached.items()
        if counts["an equal result"] < counts["histories"] / 6
    ]
