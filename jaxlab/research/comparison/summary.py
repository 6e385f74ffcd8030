"""Formats the result of `compare` for a terminal, and for a pull request."""

import re

from jaxlab.research.types import Json

NO_DIFFERENCE = "no difference"
"""The verdict if both trees have identical results on the first seeds."""
_MARKDOWN_SYNTAX = re.compile(r"[\\`*_\[\]<>|~&$@#]")


def format_text(result: Json) -> str:
    """Returns the lines for a terminal, without the warnings."""
    lines = _list_notes(result)
    for name, score in _list_scores(result):
        lines.append(f"{name}: {result['metric']} {score}")
    lines += _describe_test(result)
    lines.append(f"verdict: {result['verdict']}")
    if result["alpha_left"] is not None:
        lines[-1] += f"; alpha left: {result['alpha_left']:.3g}"
    return "\n".join(lines)


def format_markdown(result: Json) -> str:
    """Returns a summary in GitHub's Markdown, with the warnings."""
    metric = _escape(result["metric"])
    lines = [f"### {metric}: {result['verdict']}", ""]
    lines += [f"| Code | {metric} |", "|---|--:|"]
    for name, score in _list_scores(result):
        lines.append(f"| {name} | {score} |")
    notes = _describe_test(result) + _list_notes(result)
    notes += [f"warning: {warning}" for warning in result["warnings"]]
    lines.append("")
    lines += [f"- {_escape(note)}" for note in notes]
    return "\n".join(lines)


def format_markdown_error(message: str) -> str:
    """Returns the summary of a comparison that has no verdict."""
    return f"### No verdict\n\n{_escape(message)}"


def _list_scores(result: Json) -> list[tuple[str, str]]:
    """Returns the name of each tree and its score."""
    names = {side: f"{side} {result[side]['commit'][:8]}" for side in ("base", "head")}
    if result["merged"]:
        names["head"] += f" merged into base, tree {result['trees']['head'][:8]}"
    return [(name, _format_number(result[x]["score"])) for x, name in names.items()]


def _list_notes(result: Json) -> list[str]:
    notes = [f"HEAD ran with its own {k}={v}" for k, v in result["settings"].items()]
    notes += [f"each tree used its own default of {x}" for x in result["own_defaults"]]
    if result["left_out"]:
        notes.insert(0, f"HEAD was scored with BASE's {', '.join(result['left_out'])}")
    return notes


def _describe_test(result: Json) -> list[str]:
    if result["verdict"] == NO_DIFFERENCE:
        return [f"the results of the first {len(result['seeds'])} seeds are identical"]
    low, high = result["interval"]
    lines = [
        f"difference {_format_number(result['difference'])}, "
        f"{100 * result['level']:.6g}% interval {_format_number(low, '-inf')} to "
        f"{_format_number(high, 'inf')}, {result['data']}",
        f"seeds: {len(result['seeds'])}",
    ]
    if result["short_of"] == "seeds":
        more = 4 * len(result["seeds"])
        lines[-1] += (
            "; most of the noise is from the seeds. A new test with --seeds "
            f"{more} would narrow the interval"
        )
    elif result["short_of"] == "holdout":
        lines[-1] += "; most of the noise is from the holdout, so add rows, not seeds"
    return lines


def _format_number(value: float | None, missing: str = "nan") -> str:
    return missing if value is None else f"{value:.4g}"


def _escape(text: str) -> str:
    """Returns text that Markdown shows as it is, on one line."""
    return _MARKDOWN_SYNTAX.sub(r"\\\g<0>", " ".join(text.split()))
