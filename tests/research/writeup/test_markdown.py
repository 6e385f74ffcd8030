"""Tests Markdown papers: their facts, lint, mathematics, appendix and figures."""

import contextlib
import json
import random
import shutil

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.research import improvement, pdf
from jaxlab.research.experimentation import preregistration, runner
from jaxlab.research.patching import sandbox
from jaxlab.research.review import publish, verify
from jaxlab.research.statistics import hypothesis_tests
from jaxlab.research.storage.journal import open_journal
from jaxlab.research.storage.workspace import Workspace, open_workspace
from jaxlab.research.types import ToolError
from jaxlab.research.writeup import (
    build_pdf,
    facts,
    figures,
    manuscript,
    rendered,
    templates,
)
from jaxlab.research.writeup.markdown import formulas, lint, supplement, syntax
from tests.research.support import fake_trainer, story
from tests.research.support.mutations import mutate, rehash
from tests.research.support.study import study, write_config

pytestmark = pytest.mark.slow

PAPER = r"""# Level 1.8 lowers the loss

## Abstract

We tried 3 changes. {claim:6/try2_vs_baseline}.

## Method

The program has two defects, and the third input is scaled by 0.5 {cite:student1908}.
With $\beta_1 = 0.9$ and `x[0] = {"a": 1}` we minimize *the* **sum**

$$
\mathcal{L}(\theta) = \frac{1}{2n}\sum_{i=1}^n \lVert y_i - \hat{f}(x_i) \rVert_2^2
$$

```python
print("{fact:in.code}")  # $x$
```

1. Markup is text: #panic("no") @label <b> // $5 and $6.
2. A second item.

## Results

The loss changes by $\Delta = {fact:p6.relative.try2.baseline}$, that is
{fact:p6.difference.try2.baseline:abs.2f}; see {table:cost} and {figure:arms-p6}.

| arm | peak memory | layers |
|---|--:|--:|
| try2 | {fact:p6.mean.try2.gpu_memory.max} | 12 |

Table: Memory in MB. {#cost}

![Every run.](arms-p6)
"""


@contextlib.contextmanager
def new_study(folder, question="Lower the loss.", protocol=3, **fields):
    """Yields the context of a study whose runs also log their memory."""
    config, trainer = write_config(folder, "a", **fields), fake_trainer.main
    options = {"protocol": protocol, "author": "a model", "configs": [config]}
    root = open_workspace(folder / "ws", create=True).root
    with open_journal(root / "journal.jsonl") as journal:
        if not journal.events:
            journal.append(
                "test", "study", schema=1, question=question, options=options
            )

    def log_memory(arguments):
        trainer(arguments)
        if "--out" in arguments:
            row = {"step": fields.get("steps", 3)}
            with open(f"{arguments[-1]}/metrics.jsonl", "a") as file:
                for value in 900.0, 777.0:
                    print(json.dumps(row | {"gpu/memory": value}), file=file)

    with pytest.MonkeyPatch.context() as patch, study(root, **options) as context:
        patch.setattr(fake_trainer, "main", log_memory)
        yield context


def run_plan(context, arms, **fields):
    config = context.options["configs"][0]
    arms = [{"name": k, "config": config, "overrides": v} for k, v in arms.items()]
    fields = {"metric": "eval/loss", "direction": "lower", "seeds": [1, 2, 3]} | fields
    with story.in_process():
        plan = preregistration.propose_plan(context, arms=arms, **fields)
        runner.run_plan(context, plan.value["plan"])


def text_of(context):
    return story.read_publication(context.workspace.root)


@pytest.fixture(scope="module")
def published(tmp_path_factory):
    """The folder of an improvement loop with three tries, a test and a paper."""
    folder = tmp_path_factory.mktemp("loop")
    with new_study(folder, noise=0.001) as context:
        with story.in_process():
            improvement.open_goal(context, context.options["configs"][0])
            improvement.try_change(context, "A *bad* | idea", {"level": 2.5})
            improvement.try_change(context, "A good idea", {"level": 1.8})
            improvement.try_change(context, "A crash", {"crash": 1})
            improvement.confirm(context, seeds=4)
        result = publish.publish_paper(context, PAPER)
    assert result["problems"] == [] and result["ok"]
    return folder


@pytest.fixture(scope="module")
def ledger(published):
    return facts.load_ledger(Workspace(published / "ws"))


@pytest.fixture
def copy(published, tmp_path):
    shutil.copytree(published / "ws", tmp_path / "ws")
    with new_study(tmp_path) as context:
        yield context


def test_paper_prints_its_method_results_and_every_attempt(published):
    text = story.read_publication(published / "ws")
    for phrase in (
        "third input is scaled by 0.5 [1]",
        'x[0] = {"a": 1}',
        'print("{fact:in.code}") # $x$',
        "#panic(“no”) @label <b> // $5 and $6.",
        "that is 0.20; see Table 1 and Figure 1",
        "try2 900 12",
        "“A good idea” (try 2) has a lower (better) eval/loss than the baseline on "
        "fresh seeds: mean difference",
        "No holdout was used",
        "try 1 baseline A *bad* | idea (level=2.5)",
        "kept, confirmed",
        "A crash (crash=1) 0 – failed",
        "Led and written by a model",
    ):
        assert story.contains(text, phrase), phrase
    assert "∑" in text and "frac" not in text


def test_appendix_is_one_table_and_the_supplement_is_verified(copy):
    root = copy.workspace.root
    appendix = story.pdf_text(root / "paper/paper.pdf").partition("Appendix")[2]
    assert appendix.count("Table") == 1 and "A crash" not in appendix
    for phrase in "3 tried, 1 kept", "1 failed", "8 completed 1 significant":
        assert story.contains(appendix, phrase), appendix
    shutil.copy(root / "paper/paper.pdf", root / "paper/supplement.pdf")
    rehash(root)
    assert verify.verify(root).findings[0].startswith("G4: supplement.pdf")


PLOT = """import json
import matplotlib.pyplot as plt
for run in json.load(open("runs.json")):
    if run["plan"] == 6:
        curve = run["curves"]["eval/loss"]
        plt.plot(curve["x"], curve["y"])
plt.bar(0, 1)
plt.scatter(0, 2)
"""


@pytest.mark.usefixtures("plotting_bytecode")
def test_plotting_script_is_shown_and_rerun(copy, monkeypatch):
    if reason := sandbox.check():
        pytest.skip(reason)
    workspace = copy.workspace
    assert "script-all" in publish.collect_facts(copy, scripts={"all": PLOT})["figures"]
    text = "# T\n\n![Runs.](script-all)\n\n![Memory.](arms-p6-gpu_memory)"
    assert publish.publish_paper(copy, text)["problems"] == []
    assert figures.figure_data(workspace, "arms-p6-gpu_memory")[1][0][2] == 777
    assert "#0072b2" in workspace.read_text("figures/script-all.svg")
    assert "plt.plot" in text_of(copy)
    outside = f"open({str(workspace.root / 'journal.jsonl')!r})"
    with pytest.raises(ToolError, match="PermissionError"):
        publish.collect_facts(copy, scripts={"bad": outside})

    # No fact uses a run's first value, and another version redraws no other figure.
    monkeypatch.setattr(rendered, "hash_renderer", lambda: "another")
    run = workspace.read_json("plans/6.json")["runs"]["try2"][0]
    path = workspace.root / f"runs/{run}/metrics.jsonl"
    path.write_text(path.read_text().replace('"eval/loss": ', '"eval/loss": 1', 1))
    rehash(workspace.root)
    (finding,) = verify.verify(workspace.root).findings
    assert finding.startswith("G5: figure script-all")


def test_script_that_iterates_over_a_set_is_reproducible(copy):
    if reason := sandbox.check():
        pytest.skip(reason)
    code = "import json\nprint(json.dumps({'order': ''.join(set('abcdefghijklm'))}))"
    listed = publish.collect_facts(copy, plan=6, scripts={"letters": code})["facts"]
    assert sorted(listed["script.letters.order"]) == [*"abcdefghijklm"]


def test_facts_cover_every_logged_metric(copy):
    listed = publish.collect_facts(copy)
    assert listed["facts"]["p6.mean.try2.gpu_memory"] == "777"
    assert "(try 2) has a lower" in listed["claims"]["6/try2_vs_baseline"]
    assert "holm1979" in listed["citations"]
    assert {"progress", "arms-p6"} <= set(listed["figures"])
    selector = {"metric": "nothing", "arm": "try2"}
    with pytest.raises(ToolError, match="no finite nothing; the plan has gpu/memory"):
        publish.collect_facts(copy, 6, [{"op": "mean", "selector": selector}])


def test_all_problems_are_reported_at_once_and_the_old_paper_stays(copy):
    before = copy.workspace.ref("paper/paper.pdf")
    lines = [
        "# T",
        "The loss is 1.93.",
        r"$\foo$ {fact:p6.mean.try9}",
        "![x](plot.png)",
    ]
    lines += ["{cite:nobody} {fig:a}", "{fact:p6.mean.try2:x} {table:none} {claim:9/x}"]
    result = publish.publish_paper(copy, "\ufeff" + "\r\n\r\n".join(lines))
    locations = [int(problem.split()[1][:-1]) for problem in result["problems"]]
    assert not result["ok"] and locations == [3, 5, 5, 7, 9, 9, 11, 11, 11]
    assert "similar ones: p6.mean.try2" in result["problems"][2]
    assert copy.workspace.ref("paper/paper.pdf") == before
    assert "starts with its title" in publish.publish_paper(copy, "x")["problems"][0]


CLAIM = "{claim:6/try2_vs_baseline}"
FREE = [
    "The program has two defects. The third input is scaled badly.",
    "We explain the gain by an ablation. The inputs have different scales.",
    "The penalty is the sum of w^2 over the weights.",
    "We train 4 layers for 200 steps with a learning rate of 0.003 and dropout 10%.",
    "We add a z-loss of 1e-4, multiply the auxiliary loss by 0.01 and halve the batch.",
    "The loss is averaged over 64 batches, and the error of 3 heads is summed.",
    r"The loss is $0.5 (y - t)^2$, with a gain of 1 at the start.",
    "Orthogonalization improves the conditioning, so rare axes get larger steps.",
    "To lower the loss, we scale the inputs. Lower is better.",
    "We keep the checkpoint with the best loss, and stop when the loss increases.",
    "The rate reaches 0.003, then falls by 90% over twice as many steps.",
    "The goal is a lower loss, so we look for settings that reduce the loss.",
    "The best score of many is biased.",
    "All arms use the same loss. We compare them at equal step time.",
    "A better initialization was our first idea. It may lower the loss by 5%.",
    "Others reach a loss of 3.28 and outperform Adam {cite:x}.",
    "| arm | rate | steps |\n|-|-|-|\n| a | 0.003 | 200 |",
    f"try2 is better: {CLAIM}.",
    f"{CLAIM}. So the baseline is worse, and try2 significantly lowers the loss.",
    f"Compared with the baseline, try2 has a lower loss: {CLAIM}.",
    f"try2 did not increase the loss: {CLAIM}.",
    "try1 was worse: {fact:p2.mean.try1}.",
    "With too small a rate steps are wasted, with too large a one the loss diverges.",
    "More steps cost time, with diminishing returns.",
    "The loss follows data and compute as a power law {cite:kaplan2020scaling}.",
]
UNBOUND = [
    "It reached 73.4.",
    "The final loss of try2 is about 1.93.",
    "The loss is $1.93$.",
    "We get `loss=1.93`.",
    "The loss fell from 2.33 to 2.13.",
    "It lowers the loss by 9%.",
    "It has 91% accuracy.",
    "It is twice as fast.",
    "It halves the error.",
    "It improves on the baseline by twelve percent.",
    "Its gpu/memory is 777 MB.",
    "The change is real (p < 0.01).",
    "| arm | loss (nats) |\n|-|-|\n| a | 1.93 |",
    "try2 is better than the baseline.",
    "try2 out\u200bperforms the baseline.",
    "Weight decay helps.",
    "The best arm is try1.",
    "try1 has the lowest loss.",
    "try2 has a lower loss.",
    "The loss is much lower with try2.",
    f"try2 is worse: {CLAIM}.",
    f"The baseline is better. {CLAIM}.",
    f"try2 has a higher loss: {CLAIM}.",
    f"They are equivalent: {CLAIM}.",
    "try2 is worse: {fact:p6.mean.try2}.",
    "try1 is significantly worse: {fact:p2.mean.try1}.",
]


def test_only_results_must_be_bound(ledger):
    def findings(text):
        parts = [syntax.parse(text)]
        return lint.lint(parts, ledger, ["x", *syntax.placeholders(parts, "cite")], [])

    assert {text: findings(text) for text in FREE if findings(text)} == {}
    assert [text for text in UNBOUND if not findings(text)] == []


@pytest.mark.parametrize("kind", ["source", "pdf", "figure"])
def test_verify_detects_an_edit_even_with_a_rewritten_journal(
    published, tmp_path, kind
):
    shutil.copytree(published / "ws", tmp_path / "ws")
    _, description = mutate(tmp_path / "ws", random.Random(0), kind)
    rehash(tmp_path / "ws")
    assert not verify.verify(tmp_path / "ws").ok, description


def test_a_changed_second_metric_is_detected(copy):
    run = copy.workspace.read_json("plans/6.json")["runs"]["try2"][0]
    path = copy.workspace.root / f"runs/{run}/metrics.jsonl"
    path.write_text(path.read_text().replace("900.0", "800.0"))
    rehash(copy.workspace.root)
    (finding,) = verify.verify(copy.workspace.root).findings
    assert finding.startswith("G3: fact p6.mean.try2.gpu_memory.max: value is 900.0")


def test_retried_runs_are_disclosed(copy):
    failed = runner.failed_runs(
        copy.workspace, copy.workspace.read_json("plans/4.json")
    )
    runner.archive_failures(copy.workspace, failed)
    text = supplement.format_supplement(copy.workspace, {}, [])
    assert "retried, not counted above: 1." in text


def test_a_later_plan_outdates_the_paper(copy):
    run_plan(copy, {"late": {"level": 1.0}}, stage="pilot")
    assert any("again" in f for f in verify.verify(copy.workspace.root).findings)


def test_recorded_script_is_printed_and_rerun(copy):
    if reason := sandbox.check():
        pytest.skip(reason)
    code = (
        "import json, numpy\nruns = json.load(open('runs.json'))\n"
        "x = [r['metrics'][0]['eval/loss'] for r in runs if r['plan'] == 6]\n"
        "print(json.dumps({'first': float(numpy.mean(x)), 'n': len(x)}, indent=1))"
    )
    listed = publish.collect_facts(copy, scripts={"early": code})["facts"]
    rows = figures.figure_data(copy.workspace, "curves-p6")[1]
    first = np.mean([row[3] for row in rows if row[1] == 1])
    assert (listed["script.early.n"], listed["script.early.first"]) == (
        "8",
        f"{first:.4g}",
    )
    assert publish.publish_paper(copy, "# T\n\nIt is {fact:script.early.first}.")["ok"]
    assert "numpy.mean(x)" in text_of(copy)
    copy.workspace.write_text("scripts/early.py", code.replace("len(x)", "9"))
    findings = verify.verify(copy.workspace.root).findings
    assert "G3: fact script.early.n: value is 8, computed 9" in findings
    for code, complaint in (
        (
            'import os; print(\'{"x": "%s"}\' % os.urandom(16).hex())',
            "different values",
        ),
        ("print(3)", "JSON object"),
        ("1 / 0", "ZeroDivisionError"),
    ):
        with pytest.raises(ToolError, match=complaint):
            publish.collect_facts(copy, scripts={"bad": code})


def draft_paper(context):
    facts.compute_facts(context)
    figures.make_figures(context)
    for section in templates.SECTIONS:
        build_pdf.draft_section(context, section, place=True)
    result = build_pdf.compile_paper(context).value
    assert verify.verify(context.workspace.root).findings == ()
    return result, text_of(context)


def test_single_value_has_no_curve_and_any_alphabet_is_printed(tmp_path):
    """U+0378 is unassigned, so no font has it; matplotlib's own font has U+0531."""
    with new_study(tmp_path, "Why?? \u0531 \u0378 שלום", steps=1) as context:
        run_plan(context, {"only": {}}, stage="pilot")
        result, text = draft_paper(context)
        assert figures.list_figures(context.workspace) == ["arms-p1"]
    assert "\u0531 [U+0378]" in text and repr("\u0378") in result["warnings"][0]
    assert "The mean eval/loss is" in text and "runs of one arm" in text
    assert "Figure 2" not in text and "train" not in text and "paired" not in text


def test_sweep_names_its_pilot_arms_and_its_contrasts(tmp_path):
    levels = {"x1": 1.0, "x2": 2.0, "x4": 4.0}
    arms = {name: {"level": level} for name, level in levels.items()}
    comparisons = [
        {"name": "gain", "weights": {"x2": -1, "x1": 1}},
        {"name": "bend", "weights": {"x1": 1, "x2": -2, "x4": 1}},
        {
            "name": "s",
            "weights": hypothesis_tests.trend_weights(levels),
            "scale": "log",
        },
    ]
    with new_study(tmp_path, steps=1) as context:
        run_plan(context, arms | {"loser": {"level": 7.5}}, stage="pilot", seeds=[8, 9])
        run_plan(context, arms, comparisons=comparisons)
        _, text = draft_paper(context)
        assert figures.figure_data(context.workspace, "sweep-p2")[0][0] == "level"
        ledger = facts.load_ledger(context.workspace)
    assert story.contains(text, "loser (level=7.5)") and "swept setting" in text
    assert [
        manuscript.format_claim(f"2/{c['name']}", ledger).partition(":")[0]
        for c in comparisons
    ] == [
        "x1 has a lower (better) eval/loss than x2",
        "the contrast x1 + x4 − 2·x2 of eval/loss is positive",
        "the slope of log eval/loss on log level is positive",
    ]


def test_deep_nesting_is_rejected_in_one_line():
    with pytest.raises(ToolError, match="nested"):
        syntax.parse("*" * 3000 + "x" + "*" * 3000)
    with pytest.raises(ToolError, match="the formula"):
        formulas.to_typst("{" * 3000 + "x" + "}" * 3000, str)


def typeset_formula(tex):
    import typst

    source = f"$ {formulas.to_typst(tex, str)} $".encode()
    chars = pdf.read_chars(typst.compile(source, ignore_system_fonts=True))
    text = "".join(char.text for char in chars)
    return text.encode("utf-16", "surrogatepass").decode("utf-16")


@pytest.mark.parametrize(
    ("tex", "symbols"),
    [
        (r"\frac{a,b}{c;d} \in [0, 1)", "𝑎,𝑏𝑐;𝑑∈[0,1)"),
        (r"\arg\max_x \sqrt[3]{\mathbf{W}^\top} \tag{1}", "argmax𝑥3√𝐖⊤(1)"),
        (r"\begin{aligned} a &= b \\ c &= 1.5 \end{aligned}", "𝑎=𝑏𝑐=1.5"),
        (r"\begin{cases} 1 & \text{if x} \\ 0 \end{cases}", "{1ifx0"),
        (r"\begin{pmatrix} 1 & 2 \end{pmatrix} x' \mathrm{rms} \%", "(12)𝑥′rms%"),
        (r'\text{" #panic(1) "} \# x', '"#panic(1)"#𝑥'),
    ],
)
def test_formulas_keep_their_symbols(tex, symbols):
    assert sorted(typeset_formula(tex)) == sorted(symbols)


TEX = [
    *"x1.{}^_&()[]|'#\"$,; ",
    r"\\",
    r"\frac",
    r"\left(",
    r"\right)",
    r"\hat",
    r"\sqrt",
]


@settings(max_examples=150)
@given(st.lists(st.sampled_from([*TEX, r"\text", r"\sum", r"\,"]), max_size=8))
def test_any_formula_is_typeset_or_rejected(tokens):
    with contextlib.suppress(ToolError):
        assert len(typeset_formula("".join(tokens))) <= len("".join(tokens))


@settings(max_examples=100)
@given(st.text(st.sampled_from("a1 *_`$\\|[](){}:#&;<>-.'\"\n")).filter(str.strip))
def test_escaped_text_is_literal(text):
    (paragraph,) = syntax.parse(syntax.escape(text)).tree.children
    nodes = paragraph.children[0].children
    assert [(n.type, n.content) for n in nodes] == [("text", " ".join(text.split()))]


def test_sections_are_split_outside_code():
    text = "# T\n\nA. Author\n\n## Abstract\nB\n## M\n```\n## code\n```\n### Sub\nC"
    document = syntax.to_document(text)
    assert (document["title"], document["abstract"]) == ("T\n\nA. Author", "B")
    assert json.dumps(document["sections"]) == json.dumps(
        [{"title": "M", "blocks": [{"text": "```\n## code\n```\n### Sub\nC"}]}]
    )
