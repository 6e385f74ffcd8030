"""Tests the bundled bibliography and the import of users' BibTeX files and PDFs."""

import re

import pytest

from jaxlab.errors import ConfigError, UserError
from jaxlab.research.literature import ingest, library
from jaxlab.research.writeup import build_pdf
from tests.research.support.study import study

MESSY_BIBTEX = r"""% made by hand since 2009
@string{jmlr = "Journal of Machine Learning Research"}
@comment{jabref-meta: databaseType:bibtex;}
@Article{DBLP:conf/x/Mueller,
  author  = "M{\"u}ller, J{\"o}rg and Garc{\'\i}a, Jos{\'e} and {\L}ukasz Kaiser",
  title   = {On {\em the} Cost of $O(n^2)$ {BERT} \& 100\% More},
  journal = jmlr, volume = 20, number = "1" # "2", pages = {1-20}, month = jan,
  year    = 2019,
  abstract = {Attention is {\bf expensive}.},
}
@article{twice, title={First}, author={A, B}, year={2001}}
@article{twice, title={Second}, author={A, B}, year={2002}}
@misc{broken, title={Never closed, author={X}, year={1999}
@book(round, title="After the broken one", author="Y, Z", year="2000")
@online{web, title={A Page}, author={W}, date={2021-03-04}, url={https://a.b/c_d%20e}}
@article{evil, title={\input{/etc/passwd} Fine}, author={E, V}, year={2000}}
"""


@pytest.fixture
def library_dir(tmp_path, monkeypatch):
    monkeypatch.setenv("JAXLAB_LIBRARY", str(tmp_path / "shelf"))
    return tmp_path / "shelf"


def test_bundled_entries_have_a_note_and_a_year():
    bundled = library.bundled_entries()
    assert all(re.search(r"\bannote = ", entry.bibtex) for entry in bundled.values())
    assert all(re.search(r"\byear = ", entry.bibtex) for entry in bundled.values())


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_messy_bibtex_is_normalized(tmp_path, library_dir, encoding):
    file = tmp_path / "refs.bib"
    text = f"{MESSY_BIBTEX}@misc{{direct, title={{Über alles}}, author={{Ö}}}}"
    file.write_bytes(text.encode(encoding))
    report = "\n".join(ingest.add_files([file], library.user_library_dir()))
    assert "Duplicate entry key 'twice'" in report and "@misc{broken" in report
    entries = library.user_entries()
    first = entries["DBLP-conf-x-Mueller"].bibtex
    for part in (
        "Müller, Jörg and García, José and Łukasz Kaiser",
        r"{BERT} \& 100\% More",
        "{Journal of Machine Learning Research}",
        "number = {12}",
        "pages = {1--20}",
    ):
        assert part in first
    assert entries["direct"].title == "Über alles" and "{2021}" in entries["web"].bibtex
    assert "passwd" not in entries["evil"].bibtex
    assert "expensive" in (library_dir / "DBLP-conf-x-Mueller.md").read_text()


def test_bibtex_in_a_legacy_encoding_is_rejected(tmp_path, library_dir):
    (tmp_path / "refs.bib").write_bytes("@misc{a, title={Über}}".encode("cp1252"))
    with pytest.raises(UserError, match="refs.bib is not UTF-8"):
        ingest.add_files([tmp_path / "refs.bib"], library.user_library_dir())


@pytest.mark.slow
def test_imported_entries_can_be_cited_and_typeset(tmp_path, library_dir):
    """Typst compiles the entries, whatever their fields contained."""
    (tmp_path / "refs.bib").write_text(MESSY_BIBTEX)
    keys = ingest.parse_bibtex(MESSY_BIBTEX)[0]
    ingest.add_files([tmp_path / "refs.bib"], library.user_library_dir())
    with study(tmp_path / "ws", model="rule") as context:
        assert [*library.cite(context, "cost attention").value["entries"]] == []
        result = library.cite(context, "BERT cost").value["entries"]
        assert [*result] == ["DBLP-conf-x-Mueller"]
        library.copy_entries(context.workspace, [reference.key for reference in keys])
        text = "".join(f" {{cite:{reference.key}}}" for reference in keys)
        build_pdf.set_section(context, "Title", [{"text": "t"}])
        build_pdf.set_section(context, "Abstract", [{"text": f"See{text}."}])
        assert build_pdf.compile_paper(context).value["pages"] == 1


def test_duplicates_are_merged_and_key_clashes_renamed(tmp_path, library_dir):
    one = "@article{a, title={One}, author={X}, year={2000}}"
    (tmp_path / "1.bib").write_text(one)
    (tmp_path / "2.bib").write_text(
        one + one.replace("One", "Other").replace("a,", "b,")
    )
    (tmp_path / "3.bib").write_text(one.replace("One", "Third"))
    files = [tmp_path / f"{n}.bib" for n in (1, 2, 3)]
    report = ingest.add_files(files, library.user_library_dir())
    assert report[1] == "a: One (already present)" and report[-1] == "ab: Third"
    assert {e.title for e in library.user_entries().values()} == {
        "One",
        "Other",
        "Third",
    }


def test_pdf_is_attached_by_title(tmp_path, library_dir):
    import typst

    title = "A paper whose file has no title metadata"
    (tmp_path / "download (3).pdf").write_bytes(typst.compile(title.encode()))
    with pytest.raises(UserError, match="also pass a .bib file"):
        ingest.add_files([tmp_path / "download (3).pdf"], library.user_library_dir())
    (tmp_path / "r.bib").write_text(f"@misc{{null, title={{{title}}}, author={{J}}}}")
    files = [tmp_path / "download (3).pdf", tmp_path / "r.bib"]
    assert ingest.add_files(files, library.user_library_dir())[-1].startswith("null: ")
    with study(tmp_path / "ws") as context:
        library.copy_entries(context.workspace, ["null"])
        assert context.workspace.exists("library/null.pdf")


def test_titles_are_read_without_tex():
    assert library.bundled_entries()["pati2024t3"].title.startswith(
        "T3: Transparent Tracking &"
    )


@pytest.mark.parametrize("name", ["none.bib", "notes.txt"])
def test_missing_and_unsupported_files_are_rejected(tmp_path, library_dir, name):
    (tmp_path / "notes.txt").write_text("x")
    with pytest.raises(UserError, match="no such file|neither"):
        ingest.add_files([tmp_path / name], library.user_library_dir())


def test_literature_search_needs_consent_and_may_be_a_plugins(tmp_path, library_dir):
    from jaxlab.research import study as studies
    from jaxlab.research.manager.registry import builtin_registry, configure_registry

    parts = builtin_registry()
    with pytest.raises(ConfigError, match="true or false"):
        studies.run("?", tmp_path / "no", options={"literature": "no"}, log_fn=str)
    agents = configure_registry(parts, {}).agents.values()
    assert not any("search_literature" in agent.tools for agent in agents)
    options = {"literature": True}
    parts.literature = lambda query: f"@misc{{q, title={{{query}}}, abstract={{Yes}}}}"
    studies.run("?", tmp_path / "ws", options=options, parts=parts, log_fn=str)
    assert "search_literature" not in parts.tools  # a later study does not inherit it
    parts = configure_registry(parts, options)
    assert "search_literature" in parts.agents["writer"].tools
    with study(tmp_path / "other") as context:
        result = parts.tools["search_literature"].fn(context, query="warm-up")
        assert result.value["entries"]["q"]["note"] == "Yes"
        assert "q" in library.citable_entries(context.workspace)


def test_pdf_is_not_filed_under_a_title_that_it_mentions(tmp_path, library_dir):
    import typst

    def add(name, text):
        (tmp_path / name).write_bytes(typst.compile(text.encode()))
        return ingest.add_files([tmp_path / name], library_dir)[-1].partition(":")[0]

    titles = {"a": "Deep Learning", "b": "Clipping Helps", "c": "Deep Learning at Sea"}
    entries = [
        f"@misc{{{key}, title={{{x}}}, author={{J}}}}" for key, x in titles.items()
    ]
    (tmp_path / "r.bib").write_text("\n".join(entries))
    ingest.add_files([tmp_path / "r.bib"], library_dir)
    assert add("1.pdf", "= Clipping Helps\nNoise in deep learning is heavy.") == "b"
    assert add("2.pdf", "= DEEP LEARNING \\ at Sea") == "c"
    for text, error in (
        ("= Another Work\nIt is about deep learning.", "also pass a .bib file"),
        ("= Deep Learning\n= Clipping Helps", "has the titles of a and b"),
        ("= Clipping Helps\nA reply.", "has another PDF"),
    ):
        with pytest.raises(UserError, match=error):
            add("3.pdf", text)
    assert (library_dir / "b.pdf").read_bytes() == (tmp_path / "1.pdf").read_bytes()
    assert add("b.pdf", "A new version.") == "b"
