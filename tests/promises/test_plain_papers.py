"""Studies of protocol 1 get today's papers; the plain-text functions keep working."""

import random
import re
import shutil

import pytest

from jaxlab._legacy.plain_paper import lint, render
from jaxlab.research import pdf
from jaxlab.research.experimentation import preregistration, runner
from jaxlab.research.review import verify
from jaxlab.research.storage.workspace import open_workspace
from jaxlab.research.writeup import (
    build_pdf,
    facts,
)
from tests.promises import read_samples
from tests.research.support.mutations import mutate, rehash
from tests.research.support.papers import SHARED, finish_study, write_paper
from tests.research.support.shortcuts import take_shortcuts
from tests.research.support.study import study, write_config
from tests.support import ROOT

__all__ = ["take_shortcuts"]  # a fixture

pytestmark = pytest.mark.slow  # all in one run of CI, to build the study once


@pytest.fixture(scope="module")
def finished_study(tmp_path_factory):
    return finish_study(tmp_path_factory.mktemp("study"), inline=True, protocol=1)


def test_every_number_of_a_released_paper_has_a_source(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    read_samples.extract(ROOT / "tests/promises/v1", "study")
    report = verify.verify("studies/first")
    assert report.findings == ()
    kinds = report.json()["numbers"]
    assert kinds["fact"] > 30 and not {"none", "text"} & {*kinds}


def test_dropped_arm_is_disclosed(tmp_path):
    """An arm dropped after a look stays in the paper, with its result."""
    levels = {"a": 2.0, "b": 1.99, "c": 1.0}
    c = {
        n: write_config(tmp_path, n, level=x, salt=n, **SHARED)
        for n, x in levels.items()
    }
    arms = [{"name": n, "config": c[n]} for n in "cba"]
    versus = [{"name": f"{n}_vs_a", "weights": {n: 1, "a": -1}} for n in "cb"]
    intervenes = [True]  # a user intervenes once the first look is complete

    def poll():
        return intervenes[0] and len([*tmp_path.glob("ws/runs/*/result.json")]) >= 9

    options = {"configs": list(c.values()), "parallel": 3, "poll": poll, "protocol": 1}
    with study(tmp_path / "ws", "compare c and b and a", **options) as context:
        first = dict(metric="eval/loss", direction="lower", seeds=[*range(6)])
        first |= {"arms": arms, "comparisons": versus, "looks": [3, 6]}
        preregistration.propose_plan(context, **first)
        runner.run_plan(context, plan=1)
        intervenes[0] = False
        changes = {"arms": arms[1:], "comparisons": versus[1:]}
        preregistration.amend_plan(context, 1, "drop c", changes)
        runner.run_plan(context, plan=2)
        write_paper(context)
        source = context.workspace.read_text("paper/supplement.typ")
    for text in "drop c", "p1.left_out.c", "p1.verdict.c_vs_a.mean":
        assert text in source


@pytest.mark.parametrize("seed", range(20))
def test_verify_detects_every_mutation(finished_study, tmp_path, seed):
    """Some edits are followed by `rehash`, so that the journal matches them."""
    rng = random.Random(seed)
    folder = tmp_path / "ws"
    shutil.copytree(finished_study, folder)
    kind, description = mutate(folder, rng)
    rehashed = kind in ("fact", "pdf", "metrics", "source") and seed % 2 == 0
    if rehashed:
        rehash(folder)
    report = verify.verify(folder)
    assert not report.ok, f"{kind}: {description} was not found"
    if rehashed:
        assert any(f[0] == "G" for f in report.findings)


def test_typst_and_latex_have_the_same_spans(finished_study):
    ws = open_workspace(finished_study)
    text, ledger = build_pdf.load_manuscript(ws), facts.load_ledger(ws)
    one = render.to_typst(text, ledger, "x")
    other = render.to_latex(text, ledger, "x")
    assert one.spans == other.spans
    ids = re.findall(r"\\jlfact\{\\detokenize\{([^}]*)\}", other.text)
    assert ids == [i for kind, i, _ in one.spans if kind == "fact"]


@pytest.mark.requires("pdflatex")
def test_latex_compiles_with_the_same_facts(finished_study, tmp_path):
    ws = open_workspace(shutil.copytree(finished_study, tmp_path / "ws"))
    source = render.to_latex(build_pdf.load_manuscript(ws), facts.load_ledger(ws), "x")
    ws.write_text("paper/main.tex", source.text)
    body, order = build_pdf.compile_latex(ws)
    spans = render.to_typst(
        build_pdf.load_manuscript(ws), facts.load_ledger(ws), "x"
    ).spans
    assert body.startswith(b"%PDF")
    assert order == [i for kind, i, _ in spans if kind == "fact"]


@pytest.mark.parametrize(
    ("text", "finding"),
    [
        ("It reached 73.4.", "'7' is typed"),
        ("It took ½ of it.", "'½' is typed"),
        ("It took ٣ of it.", "'٣' is typed"),
        ("It is twice as slow.", "number word 'twice'"),
        ("See {fact:p9.no}.", "there is no fact p9.no"),
        ("As {cite:smith2020} said.", "not in the stored bibliography"),
        ("b is better than a.", "'better' is said without a {claim"),
        ("b is worse, {fact:p1.arm.b}: {claim:1/b_vs_a}.", "'worse' is said, but"),
        ("a is better, {fact:p1.arm.a}: {claim:1/b_vs_a}.", "'better' is said, but"),
        ("They are equivalent: {claim:1/b_vs_a}.", "'equivalent' is said, but"),
        ("A \u200bhidden letter.", "invisible character"),
        ("A {stray} brace.", "stray brace"),
        ("See {figure:none}.", "there is no figure 'none'"),
    ],
)
def test_lint_rejects_unsupported_text(finished_study, text, finding):
    ledger = facts.load_ledger(open_workspace(finished_study))
    findings = lint.lint({"title": "t", "abstract": text, "sections": []}, ledger)
    assert any(finding in f for f in findings), findings


def test_lint_accepts_supported_claims(finished_study):
    ledger = facts.load_ledger(open_workspace(finished_study))
    text = "{fact:p1.arm.b} is better: {claim:1/b_vs_a}. The mean is {fact:p1.mean.b}."
    assert lint.lint({"title": "t", "abstract": text, "sections": []}, ledger) == []


@pytest.mark.parametrize(
    ("text", "is_result"),
    [
        ("Our hypothesis was that decay improves the loss.", False),
        ("We expected decay to help, but nothing of that was seen.", False),
        ("Each step at a lower rate moves the weights less.", False),
        ("All runs have the same peak rate.", False),
        ("We also trained with half the batch.", False),
        ("We doubled the batch, and the rate was increased linearly.", False),
        ("The arms differ only in their schedule.", False),
        ("We tested whether decay helps.", False),
        ("If warm-up helps, the first losses should be lower.", False),
        ("A plausible explanation is that decay reduces noise.", False),
        ("Decaying the rate reduces the noise of the updates.", False),
        ("Exchanges are in bfloat16, and the test is two-sided.", False),
        ("Cosine schedules outperform constant ones {cite:x}.", False),
        ("Does decay help?", False),
        ("We analyse paired differences.", False),
        ("Halving the batch doubles the number of steps.", False),
        ("We expected b to win, and it was better.", True),
        ("We expected b to be better and it was better.", True),
        ("We predicted correctly that b is better.", True),
        ("b has a lower loss.", True),
        ("b has a lower rate of failures.", True),
        ("b needs half the time.", True),
        ("b needs half the steps.", True),
        ("b doubles the tokens per second.", True),
        ("b has a lower variance.", True),
        ("The data support our hypothesis that b is better.", True),
        ("The data refute our hypothesis.", True),
        ("The explanation is that b is better.", True),
        ("Our results agree with others, where b wins {cite:x}.", True),
    ],
)
def test_lint_tells_results_from_other_statements(text, is_result):
    document = {"title": "t", "abstract": text, "sections": []}
    findings = lint.lint(document, {}, ["x"])
    assert bool(findings) == is_result, findings


def test_no_page_is_empty(tmp_path):
    """Regardless of how full the last page is."""
    import typst

    (tmp_path / "refs.bib").write_text("@misc{a, title={A}, author={B}, year={1}}")
    for lines in range(44, 50):  # with 47 the references end where the page does
        blocks = [{"text": "See {cite:a}."}, {"items": ["A line."] * lines}]
        sections = [{"title": "Limits", "blocks": blocks}]
        document = {"title": "A", "abstract": "B", "sections": sections}
        (tmp_path / "main.typ").write_text(render.to_typst(document, {}, "footer").text)
        pdf_bytes = typst.compile(str(tmp_path / "main.typ"))
        assert min(pdf.page_fill(pdf_bytes)) > 0.05, lines
