"""Applies the flags of a command line to a config, for `config.parse`.

The passes over the flags, in order:

1. `take_help` removes a request for help.
2. `translate_flag` rewrites the flags of other trainers.
3. `_select_optimizer` and `_select_island` apply the flags that choose a section's
   class, and so decide which other flags exist. Help is printed at this point.
4. `_set_fields` applies the other flags. It rewrites stored names, `parse_options`
   rewrites dict entries and booleans, and the rest is left to tyro.
5. If `adapt` derives new defaults from the result, passes 3 and 4 apply the same flags
   to these defaults.
6. `_check_optax_options` and `_choose_duration` check the result against the flags.
   `_record_model_overrides` lists the model's fields that flags have set, so that the
   model at `init.path` does not overwrite them.
"""

import dataclasses
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, NoReturn

from jaxlab.config_json import rename_flag, to_json
from jaxlab.errors import ConfigError
from jaxlab.islands.config import Island, reject_removed
from jaxlab.models.gpt_config import GPT
from jaxlab.models.gpt_sizes import EXECUTION_FIELDS
from jaxlab.optimizers import Optax, OuterOptimizer, choose_optimizer, get_inner
from jaxlab.system.flags import config_help, parse_options, take_option
from jaxlab.system.flags.synonyms import translate_flag


class _Pending(NamedTuple):
    """A config, and the flags that are still to be applied to it."""

    run: Any
    flags: list[str]
    is_language_model: bool


def apply_flags(
    base: Any,
    flags: Sequence[str],
    prog: str,
    *,
    is_language_model: bool,
    adapt: Callable[[Any], Any] | None = None,
) -> Any:
    """Returns the config with the flags applied; exits if they ask for help.

    Args:
        base: the config.
        flags: the command line after the config's name.
        prog: the command line up to the flags, for messages.
        is_language_model: whether `base` is a `config.Run`.
        adapt: maps the config with the flags applied to a new `base`.

    Raises:
        ConfigError: a usage error.
    """
    help_request, flags = config_help.take_help(flags)
    flags = [translate_flag(flag, base) for flag in flags]
    pending = _select_sections(_Pending(base, flags, is_language_model))
    if help_request is not None:
        _print_help(pending, help_request, prog)
    run = _set_fields(pending, prog)
    if adapt is not None:
        pending = _select_sections(_Pending(adapt(run), flags, is_language_model))
        run = _set_fields(pending, prog)
    _check_optax_options(run, flags)
    if not is_language_model:
        return run
    return _record_model_overrides(_choose_duration(run, flags), flags)


def _select_sections(pending: _Pending) -> _Pending:
    if not hasattr(pending.run, "optimizer"):
        return pending
    return _select_island(_select_optimizer(pending))


def _select_optimizer(pending: _Pending) -> _Pending:
    """Applies the flags that name an optimizer."""
    run = pending.run
    name, flags = take_option(pending.flags, "--optimizer")
    inner_name, flags = take_option(flags, "--optimizer.inner")
    optimizer = choose_optimizer(run.optimizer, name) if name else run.optimizer
    if not isinstance(optimizer, OuterOptimizer):
        if inner_name:
            raise ConfigError(
                f"--optimizer.inner {inner_name} needs --optimizer noloco or diloco "
                f"(or gossip); without replicas, pass --optimizer {inner_name}"
            )
        if name:
            run = dataclasses.replace(run, optimizer=optimizer)
        return pending._replace(run=run, flags=flags)
    if not pending.is_language_model:
        raise ConfigError(
            f"the optimizer {type(optimizer).__name__} trains replicas of a language "
            "model, and an RL run has one trainer; pass --optimizer adamw or muon"
        )
    if inner_name:
        inner = choose_optimizer(optimizer.inner, inner_name)
        optimizer = dataclasses.replace(optimizer, inner=inner)
    mesh = run.mesh
    sets_mesh = _list_names(flags) & {"--mesh.replica", "--mesh.data"}
    if name and mesh.replica == 1 and not sets_mesh:
        # The devices that would have averaged gradients become the replicas.
        mesh = dataclasses.replace(mesh, replica=mesh.data, data=1)
    return pending._replace(
        run=dataclasses.replace(run, optimizer=optimizer, mesh=mesh),
        flags=[_forward_to_inner(flag, optimizer) for flag in flags],
    )


def _forward_to_inner(flag: str, optimizer: OuterOptimizer) -> str:
    """Rewrites `--optimizer.X` to `--optimizer.inner.X` if only `inner` has an X."""
    rest = flag.removeprefix("--optimizer.")
    path = rename_flag(f"--{rest}", optimizer.inner)[2:].partition("=")[0]
    name = path.partition(".")[0].replace("-", "_").removeprefix("no_")
    is_inner = name in getattr(optimizer.inner, "__dataclass_fields__", ())
    if rest == flag or not is_inner or hasattr(optimizer, name):
        return flag
    return f"--optimizer.inner.{rest}"


def _select_island(pending: _Pending) -> _Pending:
    """Adds or removes the island as the flags ask."""
    run = pending.run
    on = [x for x in pending.flags if x == "--island" or x.startswith("--island.")]
    off = "--no-island" in pending.flags
    if not pending.is_language_model:
        if on:
            raise ConfigError(
                f"{on[0]} is for language models: an RL run cannot be an island"
            )
        return pending
    if on and off:
        raise ConfigError(f"{on[0]} contradicts --no-island; pass one of them")
    for flag in on:
        name = flag.partition("=")[0]
        field = name.removeprefix("--island.").replace("-", "_").removeprefix("no_")
        reject_removed(field, name)
    if on:
        run = _add_island(run)
    if off:
        run = dataclasses.replace(run, island=None)
    flags = [x for x in pending.flags if x not in ("--island", "--no-island")]
    return pending._replace(run=run, flags=flags)


def _add_island(run: Any) -> Any:
    return dataclasses.replace(run, island=run.island or Island())


def _print_help(
    pending: _Pending, request: config_help.HelpRequest, prog: str
) -> NoReturn:
    run = _name_loggers(pending.run)
    # An island's flags exist for every language model, since they turn it on.
    with_all_sections = _add_island(run) if pending.is_language_model else run
    if request.is_complete or request.section is not None:
        config_help.print_help(with_all_sections, request, prog)
    sections = list(config_help.group_by_section(with_all_sections))
    print(config_help.format_summary(run, sections, prog))
    sys.exit(0)


def _name_loggers(run: Any) -> Any:
    """Replaces the user's own loggers by their names, as on a command line."""
    loggers = getattr(run, "loggers", ())
    names = tuple(x["type"] if isinstance(x, dict) else x for x in to_json(loggers))
    return run if names == loggers else dataclasses.replace(run, loggers=names)


def _set_fields(pending: _Pending, prog: str) -> Any:
    """Applies the flags that set single fields.

    A command line can only name loggers. So the user's logger objects are replaced by
    their names for the parser, and put back afterwards.
    """
    if not pending.flags:  # tyro is slow to import and to set up
        return pending.run
    named = _name_loggers(pending.run)
    flags = [rename_flag(flag, named) for flag in pending.flags]
    run = parse_options(type(named), flags, prog, default=named)
    if named is pending.run:  # no logger was replaced
        return run
    loggers = pending.run.loggers
    if run.loggers != named.loggers:
        by_name = dict(zip(named.loggers, loggers, strict=True))
        loggers = tuple(by_name.get(name, name) for name in run.loggers)
    return dataclasses.replace(run, loggers=loggers)


def _check_optax_options(run: Any, flags: Sequence[str]) -> None:
    optimizer = get_inner(getattr(run, "optimizer", None))
    if isinstance(optimizer, Optax) and any(".options" in flag for flag in flags):
        optimizer.check_options()


def _choose_duration(run: Any, flags: Sequence[str]) -> Any:
    """Lets --steps override a config's `epochs`; rejects both flags together."""
    names = _list_names(flags)
    if run.epochs is None or "--steps" not in names:
        return run
    if "--epochs" in names:
        raise ConfigError(
            f"--steps {run.steps} and --epochs {run.epochs:g} both set the length of "
            "the run; pass one of them"
        )
    return dataclasses.replace(run, epochs=None)


def _record_model_overrides(run: Any, flags: Sequence[str]) -> Any:
    """Adds each `--model` flag's field to `model_overrides`, given `init.path`."""
    if run.init.path is None or not isinstance(run.model, GPT):
        return run
    names = set(run.model_overrides)
    for flag in _list_names(flags):
        if flag.startswith("--model."):
            name = flag.removeprefix("--model.").replace("-", "_")
            names.add(name.removeprefix("no_"))
    overrides = tuple(sorted(names - {*EXECUTION_FIELDS}))
    return dataclasses.replace(run, model_overrides=overrides)


def _list_names(flags: Sequence[str]) -> set[str]:
    """Returns the arguments without the values that `=` attaches to them."""
    return {flag.partition("=")[0] for flag in flags}
