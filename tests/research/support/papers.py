"""Test helpers: a plan of two arms, and its paper from the templates."""

import contextlib

from jaxlab.research.experimentation import preregistration, runner
from jaxlab.research.literature import library
from jaxlab.research.review import checks
from jaxlab.research.writeup import (
    build_pdf,
    facts,
    figures,
)
from tests.research.support.story import in_process
from tests.research.support.study import study, write_config

SHARED = {"steps": 3, "shared": 0.05, "noise": 0.01, "seconds": 0.0}


def propose(context, a, b, seeds=(1, 2, 3, 4), shared=(), **more):
    arms = [{"name": "b", "config": b}, {"name": "a", "config": a}]
    arms = [arm | {"overrides": dict(shared)} for arm in arms]
    arms[0]["overrides"] |= {"salt": "b"} if shared else {}
    plan = {
        "metric": "eval/loss",
        "direction": "lower",
        "arms": arms,
        "comparisons": [{"name": "b_vs_a", "weights": {"b": 1, "a": -1}}],
        "seeds": list(seeds),
    }
    return preregistration.propose_plan(context, **plan | more).value


def write_paper(context):
    facts.compute_facts(context)
    figures.make_figures(context)
    for query in ("student", "holm", "landemets"):
        library.cite(context, query)
    refs = [*facts.compute_facts(context).refs]
    for section in ("title", "abstract", "method", "results", "runs", "limits"):
        draft = build_pdf.draft_section(context, section, place=True)
        assert getattr(draft, "value", draft)["findings"] == []  # a dict if empty
    refs += build_pdf.compile_paper(context).refs
    checks.record_review(context, dict.fromkeys(checks.REVIEW_ITEMS, True), [])
    refs += figures.make_figures(context).refs
    context.record("tool_end", refs=[r.json() for r in refs])


def finish_study(folder, inline=False, **options):
    """Returns the workspace of a study with a reviewed paper."""
    a, b = write_config(folder, "a"), write_config(folder, "b", level=1.9, diverge=0)
    with study(folder / "ws", configs=[a, b], **options) as context:
        with in_process() if inline else contextlib.nullcontext():
            propose(context, a, b, shared=SHARED.items(), min_effect=0.05)
            runner.run_plan(context, 1)
        write_paper(context)
    return folder / "ws"
