"""Relates a config to the run that is already in its folder.

A shipped config's run resumes from its own config.json, so no later default changes
it. Whatever the config is, a resume that asks for other training is refused.
"""

import dataclasses
import json
from collections.abc import Iterable, Mapping
from typing import Any

from jaxlab import config
from jaxlab.config_json import rename_flag, to_json
from jaxlab.errors import UserError
from jaxlab.optimizers import AdamW, Optax, get_inner, replace_inner
from jaxlab.system import releases
from jaxlab.system.auto import auto, is_auto
from jaxlab.system.flatten import flatten_config

LAUNCH_FIELDS = (
    *("out", "allow_change", "data.allow_change", "profile", "dashboard_port"),
    *("mesh", "parallel", "distributed", "grad_accum_steps", "island"),
    *("engine", "ray_address", "trainers", "data.cache", "data.threads"),
)
"""The settings of one start, such as its devices, which a resume does not inherit."""
TRAINING_FIELDS = (
    *("seed", "length", "z_loss", "balance_loss", "dpo_beta", "ema", "optimizer"),
    *("data.isolate_documents", "data.overlong", "data.order_version"),
    *("data.share_prefixes", "data.pack_len", "lora_dropout"),
    *("groups", "objective", "curation"),
)
"""The settings, by their stored names, that change only with `allow_change`."""
REMAINDER_FIELDS = ("steps", "epochs", "batch", "method")
"""The settings that may change for as long as steps remain."""


def inherit_settings(run: Any, stored: Any) -> Any:
    """Returns the `stored` run's config, to be started in the way that `run` is."""
    resumed = _copy_fields(stored, run, LAUNCH_FIELDS)
    if not isinstance(run, config.Run):
        return resumed
    if type(run.optimizer) is not type(stored.optimizer):  # a warm start
        if type(get_inner(run.optimizer)) is type(inner := get_inner(stored.optimizer)):
            inner = _copy_fields(inner, get_inner(run.optimizer), ["b1"])
        resumed = dataclasses.replace(
            resumed, optimizer=replace_inner(run.optimizer, inner)
        )
    if run.init.path is not None:  # the stored values are derived from it again
        resumed = _copy_fields(resumed, run, ["init", "data.tokenizer"])
    open_fields = {
        name: auto(getattr(stored.model, name))
        for name in ("dtype", "remat")
        if isinstance(stored.model, config.GPT) and is_auto(run.model, name)
    }
    model = dataclasses.replace(stored.model, **open_fields)
    return dataclasses.replace(resumed, model=model)


def _copy_fields(target: Any, source: Any, paths: Iterable[str]) -> Any:
    """Returns `target` with those of the dotted fields of `source` that it has."""
    for path in paths:
        name, _, rest = path.partition(".")
        if hasattr(target, name):
            value = getattr(source, name)
            if rest:
                value = _copy_fields(getattr(target, name), value, [rest])
            target = dataclasses.replace(target, **{name: value})
    return target


def renew(run: config.Run) -> config.Run:
    """Gives a config of an earlier release today's recipe, order and evaluation.

    A config.json records those of its release, which only the stored run needs.
    """
    if not releases.is_before(run.data.release, releases.CURRENT):
        return run
    paths = ["recipe", "evaluate.version", "data.release", "data.order_version"]
    paths.append("data.share_prefixes")
    if run.data.overlong == "truncate":  # the default, before there was "auto"
        paths.append("data.overlong")
    if isinstance(run.model, config.GPT):
        paths.append("model.unweighted_top1")
    inner = get_inner(run.optimizer)
    if isinstance(inner, Optax):
        inner = dataclasses.replace(inner, muon_per_layer=True)
    elif isinstance(inner, AdamW):
        inner = dataclasses.replace(inner, warmup_from_zero=False)
    run = dataclasses.replace(run, optimizer=replace_inner(run.optimizer, inner))
    return _copy_fields(run, config.Run(), paths)


def check_settings(run: Any, stored: Mapping[str, Any], step: int) -> None:
    """Refuses to continue a run at `step` with settings that its model would not have.

    `stored` is the JSON in the run's folder.
    """
    is_finished = step >= run.steps
    if run.allow_change and not is_finished:
        return
    # The round trip turns tuples into lists.
    now = json.loads(json.dumps(to_json(run)))
    fields = {*TRAINING_FIELDS, *(REMAINDER_FIELDS if is_finished else ())}
    if now.get("epochs") is not None:
        fields.discard("steps")  # they follow from the epochs
    if not is_finished and _identify_method(now) != _identify_method(stored):
        fields.discard("optimizer")  # another method may need other numbers
    before, after = _select(stored, fields), _select(now, fields)
    # A release that lacked a field has trained as it could.
    changed = [x for x in before if x in after and before[x] != after[x]]
    if not changed:
        return
    name = changed[0]
    field = name.replace("method.", "optimizer.").removesuffix(".type")
    flag = rename_flag(f"--{field}", run).replace("_", "-")
    remedy = "raise --steps or --epochs" if is_finished else "resume"
    raise UserError(
        f"{run.out} has trained {step} steps with {flag} {before[name]}, not "
        f"{after[name]}; pass another --out for a new run, or {remedy} with "
        "--allow-change"
    )


def _identify_method(run: Mapping[str, Any]) -> tuple[str, bool]:
    return run["optimizer"]["type"], run.get("island") is None


def _select(run: Mapping[str, Any], fields: Iterable[str]) -> dict[str, Any]:
    """Returns these fields of a config's JSON by dotted name, in the config's order.

    `optimizer` is that of each replica, and `method` says how the replicas exchange.
    """
    method = dict(run["optimizer"])
    if "inner" in method:
        run = {**run, "optimizer": method.pop("inner"), "method": method}
    else:
        run = {**run, "method": {"type": method["type"]}}
    values = flatten_config(run, keep_none=True, keep_types=True)
    prefixes = tuple(f"{name}." for name in fields)
    return {k: v for k, v in values.items() if f"{k}.".startswith(prefixes)}
