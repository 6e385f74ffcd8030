"""Records a run's base model and corpus, and compares them when it resumes.

`inputs.json` in the run folder has the name and the content hash of each. The same
content under another name is the same input. Other content under the same name gets a
warning, and the run resumes, unless rows may have moved between training and held-out
data, or its best checkpoint was chosen on other held-out rows. An input that differs in
both is most likely meant for a new run, and is rejected.

It also has the size of the held-out sample, which a resumed run keeps.
"""

import dataclasses
import json
from typing import Any, NamedTuple

from jaxlab import config, config_resume, data, storage
from jaxlab.checkpoint.layout import list_committed, may_have_snapshots
from jaxlab.config_json import EVAL_BATCH, count_eval_sequences
from jaxlab.errors import UserError
from jaxlab.system import logs, releases
from jaxlab.system.files import absolute_path
from jaxlab.training import resume
from jaxlab.training.inputs.overrides import copy_fields

logger = logs.get_logger(__name__)

INPUTS_FILE = "inputs.json"
FORMAT = 3
"""Format 1 lacks `eval_sequences`, and formats 1 and 2 lack `split`."""


class Input(NamedTuple):
    """The identity of a base model or a corpus."""

    name: str = ""
    """As the user gave it; "" for the base model of a run that has none."""
    content_hash: str | None = None
    """None if it is unknown, as for runs of jaxlab 0.2."""
    revision: str | None = None
    """The commit or step that a base model's name resolved to."""


class Split(NamedTuple):
    """The identity of a corpus's split; a field is None if it is unknown."""

    train_hash: str | None = None
    eval_hash: str | None = None
    rule: str | None = None
    """Under equal rules, a row has the same split in any version of the corpus."""


class Provenance(NamedTuple):
    """The inputs of a run."""

    base: Input
    corpus: Input
    splits_overlong: bool = False
    """Whether the run began when overlong conversations were split into chunks."""
    eval_sequences: int | None = None
    """The sequences that an evaluation samples; 0: all; None: not recorded."""
    split: Split = Split()


def name_base(init: config.Init) -> str:
    """Returns the base model's name, with the revision that was asked for."""
    path = init.path or ""
    return f"{path}@{init.revision}" if init.revision and "@" not in path else path


def name_corpus(options: config.Data) -> str:
    """Returns the name of a corpus or a mixture."""
    return " + ".join([options.corpus, *options.mix])


def identify_split(tokens: data.Tokens) -> Split:
    """Returns the identity of the main corpus's split."""
    content = tokens.meta["content"]
    return Split(content["train"], content["eval"], tokens.meta.get("split_rule"))


def read_provenance(out: str) -> Provenance | None:
    """Returns the inputs of the run in a folder; None if it has nothing to resume.

    Raises:
        UserError: the record is unreadable, corrupt, or of a later version.
    """
    folder = storage.as_path(out)
    try:
        settings = json.loads((folder / "config.json").read_text())
        has_snapshots = settings["checkpoint"].get("snapshot_seconds")
        root = folder / "checkpoints"
        if not (has_snapshots or list_committed(root) or may_have_snapshots(root)):
            return None
        if not (folder / INPUTS_FILE).is_file():  # a run of jaxlab 0.2 or earlier
            base = Input(settings["init"]["path"] or "")
            options = settings["data"]
            return Provenance(base, Input(options["corpus"]), "overlong" not in options)
    except FileNotFoundError, NotADirectoryError, IsADirectoryError:
        return None
    except OSError as error:  # an outage does not show that the run is new
        raise UserError(f"cannot read the run folder {out}: {error}") from error
    except ValueError, KeyError, TypeError, AttributeError:
        return None
    return _read_record(folder / INPUTS_FILE)


def _read_record(path: storage.AnyPath) -> Provenance:
    try:
        saved = json.loads(path.read_text())
        if saved["format"] not in (1, 2, FORMAT):
            raise ValueError(f"it has format {saved['format']}")
        base = Input(**saved["base"])
        corpus = Input(**saved["corpus"])
        sequences = saved.get("eval_sequences")
        split = Split(**saved.get("split", {}))
        return Provenance(base, corpus, saved["splits_overlong"], sequences, split)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise UserError(
            f"cannot read {path} ({error}); delete it to resume without a check of the "
            "base model and the corpus"
        ) from None


def write_provenance(out: str, inputs: Provenance) -> None:
    """Records a run's inputs in its folder."""
    record: dict[str, Any] = {"format": FORMAT, **inputs._asdict()}
    for name in "base", "corpus", "split":
        record[name] = record[name]._asdict()
    text = json.dumps(record, indent=1) + "\n"
    storage.write_text(storage.as_path(out) / INPUTS_FILE, text)


def pin_inputs(run: config.Run, before: Provenance | None) -> config.Run:
    """Keeps a resumed run on the base model and the batches that it has had so far.

    `before` has the inputs that the run folder has recorded, or is None for a new run.
    If the base model has the same name, the run keeps its recorded revision and any
    adapter. A run that began before 0.10 keeps its treatment of long conversations.
    """
    if before is None:
        return run
    is_same_base = before.base.name == name_base(run.init)
    previous = resume.load_previous_config(run) if is_same_base else None
    if previous is not None and previous.init.adapter and run.init.adapter is None:
        run = _pin_adapter(run, previous)
    elif is_same_base and before.base.revision:
        init = dataclasses.replace(run.init, revision=before.base.revision)
        run = dataclasses.replace(run, init=init)
    overlong = run.data.overlong
    if before.splits_overlong and overlong in ("auto", "truncate"):
        overlong = "split"
    elif overlong == "auto" and releases.is_before(run.data.release, "0.10"):
        overlong = "truncate"
    return dataclasses.replace(
        run, data=dataclasses.replace(run.data, overlong=overlong)
    )


def _pin_adapter(run: config.Run, previous: config.Run) -> config.Run:
    """Gives a resumed run the settings that it first derived from its adapter.

    These are the base model, the tokenizer and the model overrides. They are taken from
    `previous`, the stored config, since the adapter may no longer exist.
    """
    options = run.data
    if options.tokenizer == "init" or options.tokenizer.startswith("bpe:"):
        spec = previous.data.tokenizer
        if spec.endswith(".json") and not storage.as_path(spec).is_file():
            spec = str(storage.as_path(run.out) / "tokenizer.json")
        options = dataclasses.replace(options, tokenizer=spec)
    run = dataclasses.replace(run, init=previous.init, data=options)
    if not all(isinstance(x.model, config.GPT) for x in (run, previous)):
        return run
    inherited = {*previous.model_overrides} - {*run.model_overrides}
    model = copy_fields(run.model, previous.model, ["vocab", *inherited])
    overrides = tuple(sorted({*run.model_overrides, *inherited}))
    return dataclasses.replace(run, model=model, model_overrides=overrides)


def pin_eval_sequences(run: config.Run, before: Provenance | None) -> int:
    """Returns the sequences that the run's evaluations sample; 0: all.

    A resumed run keeps their number, and with it the rows by which its checkpoints are
    ranked, whatever its batch and micro-batches are now. Only another
    `evaluate.batches` changes it.

    Raises:
        UserError: the best checkpoint would be chosen by losses on different rows.
    """
    requested = count_eval_sequences(config.to_json(run))
    stored = None if before is None else resume.read_resumed_json(run)
    if before is None or stored is None:
        return requested
    sequences = before.eval_sequences
    if sequences is None:
        sequences = count_eval_sequences(stored)
    batches = stored["evaluate"]["batches"]
    # A shipped config may state an earlier release's rows in today's unit.
    if run.evaluate.batches in (batches, sequences / EVAL_BATCH):
        return sequences
    if requested == sequences or run.allow_change or not run.checkpoint.keep_best:
        return requested
    if releases.is_before(run.data.release, "0.10"):
        # It may have stored another number than its unchanged command has.
        logger.info(
            f"{run.out} keeps the held-out rows that it began with; --allow-change "
            f"applies --evaluate.batches {run.evaluate.batches}"
        )
        return sequences
    raise UserError(
        f"{run.out} chooses its best checkpoint on the rows of --evaluate.batches "
        f"{batches}, not {run.evaluate.batches}; pass {batches}, or another --out for "
        "a new run, or --allow-change to compare losses on different rows"
    )


def check_resume(
    run: config.Run, before: Provenance, now: Provenance, step: int
) -> Provenance:
    """Compares the inputs of a run at `step` with those so far; returns what to record.

    Raises:
        UserError: the run is given another base model, corpus, split or settings.
    """
    has_base = bool(now.base.content_hash)  # a resume does not need one
    if has_base and _is_replaced(before.base, now.base):
        raise UserError(
            f"{run.out} has a run that started from {_format_base(before.base)}, but "
            f"--init.path is {now.base.name}; pass another --out for a new run"
        )
    if _is_replaced(before.corpus, now.corpus) and not run.data.allow_change:
        raise UserError(
            f"{run.out} has a run on the corpus {before.corpus.name}, but "
            f"--data.corpus is {now.corpus.name}; pass another --out for a new run, or "
            "--data.allow-change to resume on the new corpus"
        )
    if _may_move_rows(run, before, now) and not run.data.allow_change:
        raise UserError(
            f"{before.corpus.name} or its split has changed since {run.out} began, so "
            "rows may move between training and held-out data; undo the change, or "
            "pass another --out for a new run, or --data.allow-change to resume anyway"
        )
    base_changed = _has_changed(before.base, now.base)
    corpus_changed = _has_changed(before.corpus, now.corpus)
    if step >= run.steps and (corpus_changed or (has_base and base_changed)):
        name = now.corpus.name if corpus_changed else now.base.name
        raise UserError(
            f"{run.out} has finished, and {name} is not what it trained on; "
            "pass another --out for a new run"
        )
    has_other_rows = before.split.eval_hash not in (None, now.split.eval_hash)
    is_ranked = run.checkpoint.keep_best > 0
    if corpus_changed and has_other_rows and is_ranked and not run.data.allow_change:
        raise UserError(
            f"the held-out rows of {now.corpus.name}, on which {run.out} chooses its "
            "best checkpoint, have changed; undo the change, or pass another --out for "
            "a new run, or --data.allow-change to compare losses on different rows"
        )
    stored = config.read_json(storage.as_path(run.out) / "config.json")
    config_resume.check_settings(run, stored, step)
    if has_base and base_changed:
        logger.warning(
            f"warning: {run.out} started from {_format_base(before.base)}, and resumes "
            f"from its checkpoint; {now.base.name} may have other weights now"
        )
    if corpus_changed:
        is_same = before.corpus.name == now.corpus.name
        change = "whose tokens have changed" if is_same else f"not {now.corpus.name}"
        logger.warning(
            f"warning: {run.out} has trained on {before.corpus.name}, {change}; the "
            "order of the examples differs from here on"
        )
    is_known = before.base.content_hash is not None
    base = before.base if is_known or base_changed else now.base
    return now._replace(base=base, splits_overlong=before.splits_overlong)


def _may_move_rows(run: config.Run, before: Provenance, now: Provenance) -> bool:
    """Returns whether a change of the corpus may move a row to the other split."""
    if before.corpus.content_hash in (None, now.corpus.content_hash):
        return False
    old, new = before.split, now.split
    if old.train_hash == new.train_hash or old.eval_hash == new.eval_hash:
        return False  # a row that moves changes both
    if old.rule is None and releases.is_before(run.data.release, "0.10"):
        return new.rule is None  # with a rule, it holds out whole files by their names
    return new.rule is None or new.rule != old.rule


def _has_changed(before: Input, now: Input) -> bool:
    if before.content_hash is None:
        return not _is_same_name(before.name, now.name)
    return before.content_hash != now.content_hash


def _is_replaced(before: Input, now: Input) -> bool:
    is_different = before.content_hash not in (None, now.content_hash)
    return is_different and not _is_same_name(before.name, now.name)


def _is_same_name(a: str, b: str) -> bool:
    return absolute_path(a) == absolute_path(b)


def _format_base(base: Input) -> str:
    if base.revision and "@" not in base.name:
        return f"{base.name}@{base.revision}"
    return base.name or "random weights"
