"""Parses a research question into an experiment, for the rule-based policy.

`FORMS` is the grammar; parts in brackets are optional. A and B are configs: a path such
as configs/a.py, or a word that occurs in exactly one shipped config's name.

In "does A with FIELD=VALUE match B" the setting applies to A only. A setting at the end
of the question applies to all arms that have the field, unless A has its own settings
or is the same config; so does the option `set`. "At equal tokens" adjusts each arm's
steps. The options compare, sweep, metric, direction and min_effect can express the
same. The parser never guesses: it reports what is missing or left over.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxlab.config_json import match_spelling
from jaxlab.research.experimentation.arms import configs_by_name, resolve_arm
from jaxlab.research.ideation import cost_estimate
from jaxlab.research.statistics import matched_budget
from jaxlab.research.storage.journal import read_journal
from jaxlab.research.tool import Context, tool
from jaxlab.research.types import Arm, NeedsHuman, ToolError, to_jsonable
from jaxlab.system.flatten import flatten_config
from jaxlab.system.package import shipped_configs

FORMS = """\
    does A match|beat|improve on|differ from B?      compare A and B [and C]
    sweep FIELD over 1e-4, 3e-4, 1e-3 of A            ablate FIELD=VALUE, ... of A
    scale FIELD over 64, 128, 256 of A                does FIELD=1 beat FIELD=2 for A?
    ... [at|with FIELD=VALUE, ...] [at equal tokens] [on CORPUS] [by METRIC] [within D]\
"""
LOWER_IS_BETTER = re.compile(
    r"loss|error|perplexity|ppl|nll|seconds|time/(step|data|compile)"
)
HIGHER_IS_BETTER = re.compile(
    r"accuracy|reward|return|success|score|mfu|tokens_per_second"
)
FIELD_ALIASES = {"H": "inner_steps"}
MAX_NAME_LENGTH = 38
"""Arm names longer than this omit the settings that all arms share."""
_SETTING = re.compile(r"\b([A-Za-z_][\w.-]*)\s*=\s*([^\s,;]*[\w%])")
_ITEM = r"[\w.-]+\s*=\s*[^\s,=]+"
_SETTINGS = rf"{_ITEM}(?:(?:\s*,\s*|,?\s+and\s+){_ITEM})*"
_ARM = rf"([\w./-]+)((?:\s+(?:at|with)\s+{_SETTINGS})?)"
_SEPARATOR = r"(?:,?\s+(?:and|with|to|vs\.?|versus|against)\s+|\s*,\s*)"
_ASKS = r"(?:does|do|is|can|will|could)"
_RELATION = (
    r"(?:match(?:es)?|beat|outperform|equal|improve (?:on|over)|differ from"
    r"|(?:better|worse|as good|different|lower|higher)\s+(?:than|as|from)"
    r"|(?:do|train) (?:better|worse) than|vs\.?)"
)
_MODIFIERS = {
    "min_effect": r"\bwithin\s+(\d*\.?\d+(?:e-?\d+)?)(?!\S*[\w%])"
    r"(?=,?$|,?\s+(?:at|with|by|judged|in|on|for|of)\b)",
    "metric": r"\b(?:by|judged by|in)\s+([a-z]+/[a-z_]+)",
    "corpus": r"\bon\s+(stdlib|pydocs|linuxdocs)\b",
}


class QuestionError(ToolError):
    """A question cannot be parsed; the message states what is missing."""


@tool("pure")
def read_question(context: Context) -> dict[str, Any]:
    """Parses the study's question into arms by keyword rules, and estimates the cost.

    It is optional, and handles only simple comparisons and sweeps. If `ok` is false,
    design the experiment yourself.
    """
    remedy = f"Forms that the rule policy can read:\n{FORMS}"
    forms = {"forms": FORMS}
    try:
        experiment = parse_question(context)
        remedy = "Fix this, then run `jaxlab research resume`."
        forms = {}
        resolved = [resolve_arm(Arm(**arm), context) for arm in experiment["arms"]]
    except ToolError as error:
        if context.options.get("model", "rule") == "rule":
            raise NeedsHuman(f"{error}\n{remedy}") from None
        return {"ok": False, "missing": str(error)} | forms
    arms = [arm["name"] for arm in experiment["arms"]]
    configs = [arm["config"] for arm in resolved]
    return {
        "ok": True,
        "kind": experiment["kind"],
        "arms": arms,
        "read_as": experiment["read_as"],
        "takes": cost_estimate.estimate_question(context, experiment["kind"], configs),
    }


def parse_question(context: Context) -> dict[str, Any]:
    """Returns the question's experiment (kind, arms, ...), or raises `ToolError`."""
    options = context.options
    text = " ".join(str(context.events()[0].data["question"]).split())
    core, modifiers = _strip_modifiers(text)
    form = text
    parsed = _parse_options(options)
    by_options = bool(parsed)
    if not by_options:
        form = _find_earlier_reading(context) or text
        core, further = _strip_modifiers(form)
        modifiers |= further
        parsed = _parse_form(core)
    common = dict(options.get("set", {})) | parsed.get("common", {})
    if "corpus" in modifiers:
        common["data.corpus"] = modifiers["corpus"]
    arms, factors = _build_arms(parsed, common, context)
    if by_options:
        _check_against_arms(core, arms, context)
    resolved = resolve_arm(arms[-1], context)  # a program names its metric
    default_metric = resolved.get("metric", "eval/loss")
    metric = str(options.get("metric") or modifiers.get("metric", default_metric))
    if metric == resolved.get("metric"):
        options = {"direction": resolved["direction"]} | options
    arms = matched_budget.match_budgets(
        arms,
        matched_budget.matched_resource(text),
        lambda arm: resolve_arm(arm, context)["config"],
    )
    kind = parsed["kind"]
    margin = modifiers.get("min_effect")
    effect = options.get("min_effect", margin and float(margin))
    if effect and kind == "scale":
        raise QuestionError(
            f"min_effect {effect} is in units of {metric}, so it cannot apply to the "
            "slope that `scale` tests; omit it, or ask for a `sweep`"
        )
    return {
        "kind": kind,
        "arms": to_jsonable(arms),
        "reference": {"compare": arms[-1].name, "ablate": arms[0].name}.get(kind),
        "factors": factors,
        "metric": metric,
        "direction": _direction(metric, options),
        "min_effect": effect,
        "alpha": float(options.get("alpha", 0.05)),
        "read_as": form,
    }


def _find_earlier_reading(context: Context) -> str:
    """Returns the form in which a begun study has read its question, or "".

    Release 0.9 rewrote other words to a form, which its studies keep.
    """
    events = context.events()
    if recorded := context.options.get("recorded"):
        events = read_journal(Path(recorded, "journal.jsonl"))
    for event in events:
        result = event.data.get("result")
        if (
            event.kind == "tool_end"
            and isinstance(result, dict)
            and "read_as" in result
        ):
            return result["read_as"]
    return ""


def _strip_modifiers(text: str) -> tuple[str, dict[str, str]]:
    """Returns a question without its budget and `_MODIFIERS`, and their values."""
    text = matched_budget.EQUAL_BUDGET.sub(" ", text.rstrip("?.! "))
    modifiers = {}
    for name, pattern in _MODIFIERS.items():
        if match := re.search(pattern, text):
            modifiers[name] = match[1]
            text = text.replace(match[0], " ")
    return " ".join(text.split()).rstrip(", "), modifiers


def _parse_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the experiment that the options describe; empty if they describe none."""
    configs = _to_list(options.get("compare") or [])
    sweeps = _to_list(options.get("sweep") or [])
    if not sweeps:
        own = [{} for _ in configs]
        return {"kind": "compare", "configs": configs, "own": own} if configs else {}
    if not configs:
        raise QuestionError("--sweep needs the config to vary: --compare CONFIG")
    if len(configs) > 1 or len(sweeps) > 1:
        raise QuestionError(
            f"a study sweeps one field of one config, not {' and '.join(sweeps)} of "
            f"{' and '.join(configs)}; ask a question for each"
        )
    field, _, values = sweeps[0].partition("=")
    parsed = {"kind": "sweep", "configs": configs}
    return parsed | {"field": field.strip(), "values": _parse_values(values)}


def _to_list(value: Any) -> list[str]:
    return [value] if isinstance(value, str) else list(value)


def _parse_form(text: str) -> dict[str, Any]:
    """Returns the experiment of a question in one of the `FORMS`, or raises."""

    def match(pattern: str) -> re.Match[str] | None:
        return re.fullmatch(pattern, text, re.IGNORECASE)

    if pair := match(rf"{_ASKS}\s+{_ARM}\s+{_RELATION}\s+{_ARM}"):
        arms = [pair.group(1, 2), pair.group(3, 4)]
    elif pair := match(
        rf"{_ASKS}\s+({_SETTINGS})\s+{_RELATION}\s+({_SETTINGS})\s+(?:for|of)\s+(\S+)"
    ):
        arms = [pair.group(3, 1), pair.group(3, 2)]
    elif listed := match(rf"compare\s+({_ARM}(?:{_SEPARATOR}{_ARM})*)"):
        arms = re.findall(rf"{_ARM}(?:{_SEPARATOR}|$)", listed[1], re.IGNORECASE)
    elif sweep := match(
        rf"(sweep|scale)\s+([\w.]+)\s+(?:over|in|at|=)\s*(.+?)\s+(?:of|for)\s+{_ARM}"
    ):
        kind, field, values, config, common = sweep.groups()
        parsed = {"kind": kind.lower(), "field": field, "values": _parse_values(values)}
        return parsed | {"configs": [config], "common": read_settings(common)}
    elif ablation := match(rf"ablate\s+(.+?)\s+(?:of|in)\s+{_ARM}"):
        values, config, common = ablation.groups()
        parsed = {"kind": "ablate", "values": read_settings(values)}
        return parsed | {"configs": [config], "common": read_settings(common)}
    else:
        raise QuestionError(
            f"the rule policy cannot read {text[:120]!r}; write it in one of its "
            "forms, or give --compare CONFIG CONFIG or --sweep FIELD=VALUE,VALUE"
        )
    own = [read_settings(settings) for _, settings in arms]
    return {"kind": "compare", "configs": [name for name, _ in arms], "own": own}


def _check_against_arms(text: str, arms: list[Arm], context: Context) -> None:
    """Raises `QuestionError` if a question names a number or setting that no arm has.

    This is for `arms` that were built from options, such as `--compare`, and not from
    the question's `text`.
    """
    fields = [config_fields(arm.config, context) | arm.overrides for arm in arms]
    have = [(k.rpartition(".")[2], v) for arm in fields for k, v in arm.items()]
    for name, value in re.findall(r"(?<![^\s,])(?:([\w.]+)=)?([^\s,;]+)", text):
        leaf = (FIELD_ALIASES.get(name) or name).split(".")[-1]
        leaf = match_spelling(leaf, dict(have))
        value = _parse_literal(value)
        is_named = name or not isinstance(value, str | bool)
        if is_named and not any(v == value and leaf in ("", k) for k, v in have):
            setting = f"{name}={value}" if name else value
            raise QuestionError(
                f"the question has {setting}, but no arm that "
                "the options describe does; ask without them, as in 'does A with "
                "FIELD=VALUE match B'"
            )


def read_settings(text: str) -> dict[str, Any]:
    """Returns a list of NAME=VALUE; `QuestionError` if any of it would be dropped."""
    pairs = _SETTING.findall(text)
    settings = {name: _parse_literal(value) for name, value in pairs}
    rest = re.sub(
        r"\b(?:and|at|with)\b|[,;.!?]", " ", _SETTING.sub(" ", text), flags=re.I
    )
    if settings and rest.strip() or len(settings) < len(pairs):
        raise QuestionError(
            f"cannot read the settings {text.strip()!r}; write FIELD=VALUE, ... with "
            "each field once, or: sweep FIELD over V1, V2 of CONFIG"
        )
    return settings


def _parse_values(text: str) -> list[int | float | str]:
    items = re.split(r",?\s+and\s+|\s*,\s*", text.strip())
    has_thousands = re.search(r"\d,\d{3}\b", text) and re.search(r",\s|,0\d\d", text)
    if has_thousands or any(" " in item for item in items):
        raise QuestionError(f"cannot read the values {text!r}; write them as 500, 2000")
    return [_parse_literal(item) for item in items if item]


def _parse_literal(text: str) -> int | float | str:
    text = text.strip()
    for kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            continue
    return {"true": True, "false": False}.get(text.lower(), text)


def _direction(metric: str, options: Mapping[str, Any]) -> str:
    if option := options.get("direction"):
        if option not in ("lower", "higher"):
            raise QuestionError(f"direction {option!r} is neither lower nor higher")
        return str(option)
    for name, pattern in (("lower", LOWER_IS_BETTER), ("higher", HIGHER_IS_BETTER)):
        if pattern.search(metric):
            return name
    raise QuestionError(
        f"is a lower or a higher {metric} better? --option direction=lower"
    )


def _build_arms(
    parsed: Mapping[str, Any], common: dict[str, Any], context: Context
) -> tuple[list[Arm], dict[str, Any]]:
    """Returns the arms and, for a sweep or scaling study, each arm's varied value."""
    configs = [resolve_config(word, context) for word in parsed["configs"]]
    kind = parsed["kind"]
    factors = {}
    fields = {c: config_fields(c, context) for c in configs}
    if kind == "compare":
        return _comparison_arms(configs, fields, list(parsed["own"]), common), {}
    config = configs[0]
    shared = _resolve_fields(common, fields[config], config)
    if kind == "ablate":
        if not parsed["values"]:
            raise QuestionError(
                "what is to be taken out? ablate FIELD=VALUE, ... of CONFIG"
            )
        arms = [Arm("full", config, shared)]
        for key, value in parsed["values"].items():
            field = resolve_field(key, fields[config], config)
            name = setting_name(field, value)
            arms.append(Arm(name, config, shared | {field: value}))
        return arms, {}
    field = resolve_field(parsed["field"], fields[config], config)
    if len(set(parsed["values"])) < 2:
        raise QuestionError(
            f"which values of {field}? {kind} {field} over V1, V2, ... of CONFIG"
        )
    arms = []
    for value in parsed["values"]:
        arm = Arm(setting_name(field, value), config, shared | {field: value})
        factors[arm.name] = value
        arms.append(arm)
    if kind == "scale" and not all(
        isinstance(v, int | float) and not isinstance(v, bool) and v > 0
        for v in factors.values()
    ):
        raise QuestionError(f"scaling needs positive numbers for {field}")
    return arms, factors


def _comparison_arms(
    configs: list[str],
    fields: Mapping[str, Mapping[str, Any]],
    per_arm: list[dict[str, Any]],
    common: dict[str, Any],
) -> list[Arm]:
    if len(configs) < 2:
        raise QuestionError("what is it to be compared with? Name a second config")
    first = configs[0]
    last = configs[-1]
    if (
        first != last
        and not any(per_arm[:-1])
        and _has_fields(fields[first], per_arm[-1])
    ):
        common = common | per_arm[-1]  # trailing settings apply to all
        per_arm[-1] = {}
    if max(map(len, map(_arm_name, configs, per_arm, strict=True))) > MAX_NAME_LENGTH:
        same = {k for k, v in per_arm[0].items() if all(s.get(k) == v for s in per_arm)}
        common |= {k: per_arm[0][k] for k in same}
        per_arm = [{k: v for k, v in s.items() if k not in same} for s in per_arm]
    arms = []
    for config, own in zip(configs, per_arm, strict=True):
        own, shared = (
            _resolve_fields(s, fields[config], config) for s in (own, common)
        )
        arms.append(Arm(_arm_name(config, own), config, shared | own))
    return _with_unique_names(arms)


def resolve_config(word: str, context: Context) -> str:
    """Returns the path of the config that `word` names."""
    user_configs = context.options.get("configs", ())
    if word.endswith((".py", ".toml")) or "/" in word:
        return next((c for c in user_configs if Path(c).name == Path(word).name), word)
    stems = {name: f"configs/{name}{p.suffix}" for name, p in configs_by_name().items()}
    stems |= {Path(c).stem: str(c) for c in user_configs}
    matches = [s for s in stems if word.lower() == s.lower()]
    # A config that came after the study must not make its question ambiguous.
    later = shipped_configs().keys() - context.options.get("shipped_configs", stems)
    listed = sorted(stems.keys() - later)
    matches = matches or [s for s in listed if word.lower() in s.lower().split("_")]
    if len(matches) != 1:
        problem = "several configs" if matches else "no config"
        raise QuestionError(f"{word!r} names {problem}; there are {', '.join(listed)}")
    return stems[matches[0]]


def config_fields(config: str, context: Context) -> dict[str, Any]:
    """Returns a config's resolved values by dotted field name."""
    resolved = resolve_arm(Arm("x", config), context)
    return flatten_config(resolved["config"], keep_none=True)


def resolve_field(word: str, fields: Mapping[str, Any], config: str) -> str:
    """Returns the full dotted name of the field that `word` abbreviates."""
    word = _respell(word, fields)
    if word in fields:
        return word
    matches = [name for name in fields if name.split(".")[-1] == word]
    if len(matches) != 1:
        hint = f"; it has {', '.join(matches)}" if matches else ""
        raise QuestionError(f"{config} has no single field {word!r}{hint}")
    return matches[0]


def _respell(word: str, fields: Mapping[str, Any]) -> str:
    """Returns a field's name or last part as the resolved config spells it."""
    known = {*fields, *(name.split(".")[-1] for name in fields)}
    return match_spelling(FIELD_ALIASES.get(word, word), known)


def _resolve_fields(
    settings: Mapping[str, Any], fields: Mapping[str, Any], config: str
) -> dict[str, Any]:
    resolved = {resolve_field(k, fields, config): v for k, v in settings.items()}
    if len(resolved) < len(settings):
        raise QuestionError(f"two of {', '.join(settings)} are one field; give it once")
    return resolved


def _has_fields(fields: Mapping[str, Any], settings: Mapping[str, Any]) -> bool:
    words = [_respell(word, fields) for word in settings]
    ends = [name.split(".")[-1] for name in fields]
    return all(word in fields or ends.count(word) == 1 for word in words)


def _arm_name(config: str, own: Mapping[str, Any]) -> str:
    words = [Path(config).stem, *(f"{k.split('.')[-1]}={v}" for k, v in own.items())]
    return sanitize_name("+".join(words))


def setting_name(field: str, value: object) -> str:
    """Returns the name of the arm that sets `field` to `value`."""
    return sanitize_name(f"{field.split('.')[-1]}={value}")


def sanitize_name(name: str) -> str:
    """Replaces the characters that an arm name may not contain, and truncates it."""
    return re.sub(r"[^\w.=+-]|_vs_", "-", name, flags=re.ASCII)[:60]


def _with_unique_names(arms: list[Arm]) -> list[Arm]:
    names = [a.name for a in arms]
    if len(set(names)) == len(names):
        return arms
    return [Arm(f"{a.name}.{i}", a.config, a.overrides) for i, a in enumerate(arms, 1)]


TOOLS = (read_question,)
