"""Stored-data compatibility: files written by each release still open completely.

Each archive in `v*/` is extracted into an empty folder. The values that this
checkout reads from it, and the results of resuming it, must match those recorded by the
commit that wrote it. CI opens every sample, and resumes one of each kind.
"""

import json
import math
import re
import subprocess
import sys
from pathlib import Path

import jax
import pytest

from jaxlab import research
from jaxlab.errors import UserError
from jaxlab.islands.membership.leases import PROTOCOL_VERSION
from tests.promises import read_samples
from tests.promises.open_samples import OPENERS
from tests.research.support.shortcuts import take_shortcuts
from tests.rl.support.requirements import needs_browser
from tests.rl.support.runs import fork_processes
from tests.support import postgres
from tests.support.cases import campaign_except

__all__ = ["take_shortcuts"]  # a fixture

SAMPLES = Path(__file__).parent
COMMITS = {
    "v1": "85003c3",
    "v2": "c4eba03",
    "v3": "b4d7005",
    "v4": "bc19d50",
    "v5": "05fd7a6",
    "v6": "090eb897",
    "v7": "88865647",
    "v8": "3fac2711",
    "v9": "5a6d7e55",
    "v10": "9bd50137",
}
needs_postgres = pytest.mark.skipif(
    postgres.find_binaries() is None, reason="PostgreSQL is not installed"
)
POSTGRES_MARKS = pytest.mark.slow, pytest.mark.requires("psycopg"), needs_postgres
MARKS = {
    **dict.fromkeys(("health", "chat", "token_parts", "recordings"), ()),
    "bucket": (pytest.mark.slow, pytest.mark.requires("weed", "obstore")),
    "bucket.resumed": (pytest.mark.slow, pytest.mark.requires("weed", "obstore")),
    "elements.resumed": (pytest.mark.slow, needs_browser),
    "spinner": (pytest.mark.slow, needs_browser),
    "recordings.imported": (pytest.mark.slow, needs_browser),
    "events_study": (pytest.mark.slow, pytest.mark.requires("git")),
    "git_study": (pytest.mark.slow, pytest.mark.requires("git")),
    "postgres": POSTGRES_MARKS,
    "postgres.resumed": POSTGRES_MARKS,
    "declining.acted": (pytest.mark.slow, needs_browser),
    "form.acted": (pytest.mark.slow, needs_browser),
    "form.resumed": (pytest.mark.slow, needs_browser),
    "tries": (pytest.mark.slow, pytest.mark.requires("git")),
    "agents_study": (pytest.mark.slow, pytest.mark.requires("git")),
    "agents_study.resumed": (pytest.mark.slow, pytest.mark.requires("git")),
    "comparisons": (pytest.mark.slow, pytest.mark.requires("git")),
    "comparisons.further": (pytest.mark.slow, pytest.mark.requires("git")),
    "continued_study": (pytest.mark.slow, pytest.mark.requires("git")),
    "continued_study.replayed": (pytest.mark.slow, pytest.mark.requires("git")),
    "continued_study.resumed": (pytest.mark.slow, pytest.mark.requires("git")),
}
"""Other samples are `slow`."""
FURTHER_RESUMES = {
    "v1-agent": ("v3-agent.resumed", "v8-agent.resumed"),
    "v1-study": ("v7-continued_study.resumed",),
    "v2-lora": ("v3-lora.resumed", "v9-lora"),
    "v4-bucket": ("v3-bucket.resumed",),
    "v6-postgres": ("v7-postgres.resumed",),
    "v7-recipe": ("v6-ema", "v6-muon"),
    "v8-book": ("v9-utf16", "v9-semicolons", "v9-duplicates"),
    "v9-drift_local_steps": ("v8-gossip", "v9-local_steps", "v9-drift"),
    "v9-form.resumed": ("v4-elements.resumed", "v5-elements.resumed"),
    "v9-island.resumed": ("v2-island",),
    "v10-agents_study.resumed": ("v9-agents_study.resumed",),
    "v10-experts": ("v6-experts",),
    "v10-finetune": (
        *("v7-packed", "v7-packed.cached", "v9-finetune", "v9-finetune.cached"),
        "v10-finetune.cached",
    ),
    "v10-gossip": ("v4-gossip", "v5-gossip", "v6-gossip", "v7-gossip", "v9-gossip"),
    "v10-island": ("v5-island", "v6-island", "v7-island"),
}
"""By a sample that CI resumes, the others of its kind, which only campaigns resume."""
CAMPAIGN_SAMPLES = {name for names in FURTHER_RESUMES.values() for name in names}


def list_marks(version, sample):
    marks = MARKS.get(sample, (pytest.mark.slow,))
    is_further = f"{version}-{sample}" in CAMPAIGN_SAMPLES
    return (*marks, pytest.mark.campaign) if is_further else marks


@pytest.fixture
def extract(tmp_path, monkeypatch):
    """Changes to an empty folder; returns a function that extracts a sample there."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("JAXLAB_CACHE", str(tmp_path / "cache"))
    return lambda version, sample: read_samples.extract(SAMPLES / version, sample)


def read_claim(text):
    """Returns a claim's direction and numbers, since its wording may change."""
    return re.findall(r"lower|higher|better|worse|[−+<]?\d[\d.]*", text)


def migrate_island(recorded):
    """Changes an island's recorded values to those of one that resumes by streaming.

    A lease no longer has the six fields of rounds. The resumed island has its group's
    key, today's protocol, and the fingerprint that the streaming samples recorded.
    """
    lease = recorded["lease"]
    recorded["lease"] = lease[:9] + lease[14:16] + lease[17:]
    ((_, _, key),) = recorded["identities"]
    streaming = json.loads((SAMPLES / "v7/island.json").read_text())
    ((_, fingerprint, _),) = streaming["identities"]
    recorded["identities"].append([PROTOCOL_VERSION, fingerprint, key])


def read_recorded(version, sample):
    """Returns the values that a sample's own release gives.

    Quantizing in every step amplifies a compiler's rounding, so for such a sample the
    release has also recorded its values with jax 0.12.
    """
    path = SAMPLES / version / f"{sample}.jax-0.12.json"
    if jax.__version_info__ < (0, 12) or not path.exists():
        path = SAMPLES / version / f"{sample}.json"
    recorded = json.loads(path.read_text())
    if "lease" in recorded and int(version.removeprefix("v")) < 10:
        migrate_island(recorded)
    return recorded


def select_keys(recorded, values):
    """Returns the recorded values under the keys of `values`, at any depth."""
    if not isinstance(values, dict):
        return recorded
    return {key: select_keys(recorded[key], value) for key, value in values.items()}


def find_differences(old, new, path=""):
    """Yields where two JSON values differ by more than a compiler's rounding."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            yield from find_differences(value, new.get(key), f"{path}.{key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for i, pair in enumerate(zip(old, new, strict=True)):
            yield from find_differences(*pair, f"{path}[{i}]")
    else:
        floats = isinstance(old, float) and isinstance(new, float)
        if not (math.isclose(old, new, rel_tol=1e-4) if floats else old == new):
            yield f"{path.strip('.')}: recorded {old!r}, now {new!r}"


@pytest.mark.parametrize(
    ("version", "sample"),
    [
        pytest.param(version, sample, marks=list_marks(version, sample))
        for version, readers in read_samples.READERS.items()
        for sample in readers
    ],
)
def test_sample_matches_recorded_values(extract, request, version, sample):
    if sample.startswith("bucket"):
        request.getfixturevalue("bucket")
    extract(version, sample)
    recorded = read_recorded(version, sample)
    if (version, sample) == ("v1", "agent"):
        # That release ignored the run's envs.max_steps, 2, and allowed the task's 8.
        for episode in recorded["agent"]["episodes"]:
            if episode[-2:] == [8, "limit"]:
                episode[-2] = 2
    with fork_processes():
        values = read_samples.read(version, sample)
    if (version, sample) == ("v1", "study"):
        # The study that continues it has runs of its own, and today's paper.
        for name in "facts", "runs":
            assert values["second, on"][name] >= recorded["second, on"].pop(name)
    if (version, sample) == ("v7", "continued_study.resumed"):
        # The study that continues it tests on the holdout, and so has other numbers.
        kept = "p1.", "p2.verdict.fit+x=1_vs_fit+x=3.found"
        results = recorded["results"].items()
        recorded["results"] = {k: v for k, v in results if k.startswith(kept)}
    for study in (recorded, values) if "claims" in recorded else ():
        study["claims"] = {k: read_claim(v) for k, v in study["claims"].items()}
    lines = list(find_differences(recorded, values))
    # Quantizing also amplifies a CPU's rounding. The release recorded these samples on
    # an Intel Xeon too, with jax 0.12, and all values must match one of its recordings.
    on_xeon = SAMPLES / version / f"{sample}.xeon.json"
    if lines and on_xeon.exists():
        lines = list(find_differences(json.loads(on_xeon.read_text()), values))
    assert not lines, "\n".join([f"differs from commit {COMMITS[version]}:", *lines])


@pytest.mark.slow
@pytest.mark.parametrize("name", OPENERS)
def test_sample_opens(extract, name):
    version, sample = name.split("-")
    extract(version, sample)
    values = json.loads(json.dumps(OPENERS[name]()))
    recorded = read_recorded(version, sample)
    assert values == select_keys(recorded, values)


def test_ci_opens_every_sample():
    names = {f"{v}-{x}" for v, readers in read_samples.READERS.items() for x in readers}
    assert FURTHER_RESUMES.keys() <= names - CAMPAIGN_SAMPLES
    assert OPENERS.keys() <= CAMPAIGN_SAMPLES <= names
    opened = {name.split(".")[0] for name in names - CAMPAIGN_SAMPLES | OPENERS.keys()}
    archives = SAMPLES.glob("v*/*.tar.xz")
    assert opened == {f"{x.parent.name}-{x.name.split('.')[0]}" for x in archives}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "sample", "corpus", "tokenizer", "pattern"),
    [
        ("v1", "text", "texts", "bytes", "tokens/texts-bytes-*"),
        ("v1", "text", "texts", "bpe:300", "tokens/texts-bpe-300-*"),
        ("v2", "chat", "chats.jsonl", "tokenizer", "chat_tokens/chats-*"),
    ],
    ids=["v1-bytes", "v1-bpe", "v2-chat"],
)
def test_token_cache_is_reused(
    extract, tmp_path, version, sample, corpus, tokenizer, pattern
):
    from jaxlab import data

    extract(version, sample)
    (stored,) = Path().glob(pattern)
    stored = read_samples.relocate_tokens(stored, tmp_path / corpus, tokenizer)
    mtimes = {path: path.stat().st_mtime_ns for path in stored.iterdir()}
    options = {"cache": stored.parent, "eval_fraction": 0.2}
    options |= {"release": "0.8", "keep_outdated": True, "split_by_line": True}
    prepared = data.load(corpus, tokenizer, **options).meta["location"]  # as its run
    assert prepared == str(stored)
    assert mtimes == {path: path.stat().st_mtime_ns for path in stored.iterdir()}
    data.open_tokens(prepared, verify=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "version", campaign_except(["v1", "v7", "v8", "v9", "v10"], "v10")
)
def test_supervisor_resumes_in_stored_folder(extract, version):
    """It keeps the keys that running agents hold, the events and the earlier logs."""
    extract(version, "health")
    folder = Path("runs/supervised/health")
    keys = (folder / "master.key").read_text()
    stored = read_samples.read_health()
    argv = ["--local=2", f"--health={folder}", "--", "true"]
    subprocess.run([sys.executable, "-m", "jaxlab", "supervise", *argv], check=True)
    assert (folder / "master.key").read_text() == keys
    resumed = read_samples.read_health()
    assert resumed["events"] == [*stored["events"], "start", "done"]
    assert resumed["generation"] == stored["generation"] + 1


@pytest.mark.parametrize(
    ("version", "sample", "folder"),
    [
        ("v1", "study", "studies/first"),
        ("v2", "patch_study", "studies/patch"),
    ],
)
def test_replay_names_the_release_for_an_earlier_study(
    extract, version, sample, folder
):
    extract(version, sample)
    with pytest.raises(UserError, match="replay it with jaxlab 0.9.0"):
        research.replay(folder, "replayed")
    assert not Path("replayed").exists()
    assert research.resume(folder).code == 0, "it has finished"
    assert not Path(f"{folder}-continued").exists()
