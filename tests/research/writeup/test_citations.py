"""Tests that a typed citation fails a paper's lint, and that ordinary text passes."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jaxlab.research.writeup.markdown import lint, syntax

ENTRIES = {
    "holm": "@article{holm, author={Sture Holm}, doi={10.2307/4615733}}",
    "ls": r"@article{ls, author={R. M{\"u}ller and G. Hinton}, eprint={1906.02629}}",
}
SURNAMES = "Guo", "He", "Schölkopf", "LeCun", "O'Neil", "Ben-David", "Šmíd", "Łoś"
GROUPS = "{} et al.", "{} *et al.*", "{} et\nal", "{} and Hinton", "{}, Li, & Ng"
STYLES = "{} ({})", "({}, {})", "({} {})", "[{}, {}]", "(see {}, {}b)", "{}\xa0[{}]"
FRAMES = (
    "{}",
    "We follow {} here.",
    "- It is old: {}.",
    "> **{}**",
    "| a |\n|-|\n| a {} |",
)
ORDINARY = (
    "Inputs lie in [0, 1], are clipped to [1, 5], and have the shape [3].",
    "We use seeds [1, 2, 3], widths [16, 32] or [32, 64], and a kernel [3, 3].",
    "CIFAR-10, WMT 2014, GPT-2 (2019) and ImageNet (2012) are not used.",
    "Adam (2000 steps) runs first, then Adam and Lion, 2000 steps each.",
    "Steps (2000) and Width (2048) are fixed (March 2020).",
    "It reads x[3] and `[3]`, `Guo et al. (2017)`, $[3]$ and 10.1234/5.",
    "References to the data are relative.",
    "Müller and Hinton (2019) {cite:ls} smooth labels (arXiv:1906.02629).",
    "Holm (1979) orders the tests {cite:holm}, doi:10.2307/4615733.",
    "Müller et al. use a teacher.",
    "\n\n```\n# References\n[1] Guo et al. (2017)\n```\n\n",
    "\n\n| hidden | Reference |\n|-|-|\n| [32] | [8, 16] |\n\n",
)


def find_problems(text, entries=ENTRIES):
    return lint.lint([syntax.parse(text)], {}, entries, [], entries)


@settings(max_examples=60, deadline=None)
@given(
    *map(st.sampled_from, (SURNAMES, ("{}", *GROUPS), STYLES, FRAMES)),
    st.integers(1900, 2030),
)
def test_names_need_the_key_of_their_own_entry(name, group, style, frame, year):
    citation = style.format(group.format(name), year)
    if "|" in frame:
        citation = citation.replace("\n", " ")
    entries = ENTRIES | {"own": f"@book{{own, author={{A. {name}}}}}"}
    for key in "", " {cite:holm}":
        (problem,) = find_problems(frame.format(citation + key), entries)
        assert "is typed; write {cite:KEY}" in problem
    assert not find_problems(frame.format(citation + " {cite:own}"), entries)


@settings(max_examples=40, deadline=None)
@given(st.permutations(ORDINARY))
def test_ordinary_text_passes_in_any_order(sentences):
    assert find_problems(" ".join(sentences)) == []


@pytest.mark.parametrize(
    "text",
    [
        "Müller and Hinton, 2019",
        "Guo et al. use a temperature.",
        "Networks are overconfident [3].",
        "Label smoothing [3, 4] is common.",
        "As shown in [1, 2], it is common.",
        "It is common [2-5].",
        "See arXiv:1706.04599v2.",
        "See arXiv preprint 1412.6980 {cite:ls}.",
        "It is common (1706.04599).",
        "See [this](https://arxiv.org/abs/cs/0112017).",
        "See https://doi.org/10.1109/CVPR.2016.308.",
        "## References",
        "### 7. Bibliography",
        "**References:**\nA book.",
    ],
)
def test_other_forms_fail_with_the_remedy(text):
    (problem,) = find_problems(text)
    assert problem.startswith("line 1: ") and "{cite:KEY}" in problem
