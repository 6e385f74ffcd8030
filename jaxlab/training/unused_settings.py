"""Finds the settings of a config that have no effect without another one."""

import dataclasses
from collections.abc import Iterator

from jaxlab import config
from jaxlab.optimizers import get_inner, is_muon


def find_unused_settings(run: config.Run, has_pairs: bool = False) -> Iterator[str]:
    """Yields a message for each; the run's model must not be resolved yet."""
    model = run.model
    optimizer = get_inner(run.optimizer)
    is_gpt = isinstance(model, config.GPT)
    if not (is_gpt and run.init.path):
        yield from _report(run, "", "model_overrides", "--init.path and a GPT")
    if not (is_gpt and model.has_experts):
        yield from _report(run, "", "balance_loss", "--model.experts")
    if not has_pairs:
        yield from _report(run, "", "dpo_beta", "preference pairs in --data.corpus")
    if is_gpt:
        yield from _find_unused_model_settings(model)
    if isinstance(optimizer, config.AdamW | config.Optax):
        if optimizer.schedule == "cosine":
            wsd = "--optimizer.schedule wsd"
            yield from _report(optimizer, "optimizer.", "decay_fraction", wsd)
    if isinstance(optimizer, config.Optax) and not is_muon(optimizer):
        yield from _report(optimizer, "optimizer.", "muon_per_layer", "Muon")


def _find_unused_model_settings(model: config.GPT) -> Iterator[str]:
    if "window" not in model.kinds():
        needs = "--model.window, and window in any --model.pattern"
        yield from _report(model, "model.", "window window_rope_theta", needs)
    if not model.qk_norm:
        yield from _report(model, "model.", "qk_norm_over", "--model.qk-norm")
    if not model.experts:
        names = "experts_per_token experts_sum_to_one"
        yield from _report(model, "model.", names, "--model.experts")
    if not (model.experts and model.experts_per_token == 1):
        needs = "--model.experts and --model.experts-per-token 1"
        yield from _report(model, "model.", "unweighted_top1", needs)
    elif model.unweighted_top1:
        yield "with model.unweighted_top1, the router does not learn from the tokens"


def _report(section: object, prefix: str, names: str, needs: str) -> Iterator[str]:
    """Yields a "has no effect" message for each field that differs from its default.

    Args:
        section: the config dataclass that has the fields.
        prefix: the text before a field's name in the message.
        names: the fields to check, separated by spaces.
        needs: the setting without which these fields have no effect.
    """
    assert dataclasses.is_dataclass(section)
    defaults = {field.name: field.default for field in dataclasses.fields(section)}
    for name in names.split():
        if getattr(section, name) != defaults[name]:
            yield f"{prefix}{name} has no effect without {needs}"
