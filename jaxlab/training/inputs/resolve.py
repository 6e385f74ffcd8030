"""Resolves a run's inputs: its base model, its tokens and its sequence length."""

import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any

from jaxlab import config, data, storage
from jaxlab.core.model import SupportsPretrained, implements
from jaxlab.data import hub, packing, prefixes
from jaxlab.errors import ConfigError, UserError
from jaxlab.system import logs
from jaxlab.system.auto import is_auto
from jaxlab.system.coordination import get_process_position
from jaxlab.training import resume, saved_run
from jaxlab.training.inputs import adapters, rows
from jaxlab.training.inputs.overrides import apply_overrides

logger = logs.get_logger(__name__)

LENGTH_MULTIPLE = 128
"""A chosen sequence length is a multiple of this, as attention kernels prefer."""
MAX_LOST_FRACTION = 0.05
"""The share of the tokens in the loss that a run may lose without being told to."""
EVAL_FRACTIONS = (0.02, 0.05, 0.1)
MAX_HELD_OUT_ROWS = 50
"""An open `eval_fraction` becomes the largest of these that holds out no more rows."""


def resolve_init(run: config.Run) -> config.Run:
    """Takes the architecture, and the tokenizer if it is "init", from `init.path`.

    The run's `scan`, `remat`, `dtype` and `model_overrides` are kept. Hub names are
    pinned to a commit. An adapter in `init.path` moves to `init.adapter`, and its base
    takes its place.

    Raises:
        UserError: `init.path` has no model that jaxlab can load, or an override
            contradicts its weights.
    """
    init = run.init
    tokenizer = run.data.tokenizer
    if hub.is_hub_name(tokenizer):
        run = _with_tokenizer(run, hub.resolve(tokenizer, files=hub.TOKENIZER).spec)
    if init.path is None:
        if tokenizer == "init":
            raise ConfigError("data.tokenizer is init, and there is no --init.path")
        for name in ("revision", "adapter"):
            if (value := getattr(init, name)) is not None:
                raise ConfigError(
                    f"init.{name} is {value}, and there is no --init.path"
                )
        return run
    previous = resume.load_resumed_config(run)
    if previous is not None:
        init = saved_run.locate_base(init, run.out)
        run = dataclasses.replace(run, init=init)
    is_run = saved_run.is_run(init.path)
    if init.adapter is None and not is_run:
        run = dataclasses.replace(run, init=init.split_adapter())
    if run.init.adapter is not None:
        run = _resolve_with_adapter(run, previous)
    else:
        run = _resolve_base(run)
        # Continue the adapters of the run at `init.path`, unless this run has already
        # begun with those adapters merged into its frozen weights.
        if is_run and (previous is None or previous.init.adapter is not None):
            run = adapters.continue_lora_run(run)
    if previous is not None:
        _check_same_adapter(run, previous)
    return run


def _resolve_base(run: config.Run) -> config.Run:
    is_run = saved_run.is_run(run.init.path)
    resolve = saved_run.resolve_run_init if is_run else _resolve_hf
    requested = run.model.vocab if isinstance(run.model, config.GPT) else None
    return apply_overrides(_grow_embedding(resolve(run), requested), run.model)


def _resolve_with_adapter(run: config.Run, previous: config.Run | None) -> config.Run:
    """Resolves the base and the adapter; a run that resumes needs only the base."""
    adapter = run.init.adapter or ""
    resumes = previous is not None and previous.init.adapter == adapter
    if not resumes:
        adapter = adapters.pin_adapter(adapter)
    if run.data.tokenizer == "init":
        run = _with_tokenizer(run, adapters.find_tokenizer(adapter) or "init")
    run = _resolve_base(run)
    if not isinstance(run.model, config.GPT):
        raise ConfigError(f"init.adapter is {adapter}, but the model is not a GPT")
    run = dataclasses.replace(run, init=dataclasses.replace(run.init, adapter=adapter))
    if previous is not None and resumes:
        return adapters.keep_settings(run, previous)
    return adapters.fit_to_adapter(run)


def _check_same_adapter(run: config.Run, previous: config.Run) -> None:
    """Rejects an adapter that a resume would ignore; its step or commit may differ."""
    before = previous.init.adapter or "no adapter"
    now = run.init.adapter
    if now is not None and now.rsplit("@", 1)[0] != before.rsplit("@", 1)[0]:
        raise UserError(
            f"{run.out} has a run that started from {before}, but the adapter is now "
            f"{now}; pass another --out for a new run"
        )


def _resolve_hf(run: config.Run) -> config.Run:
    """Resolves a Hugging Face base model, in a folder or on the Hub."""
    init = run.init
    path = run.init.path or ""
    source = hub.resolve(path, init.revision)
    if source.name is not None:
        init = config.Init(source.name, source.revision)
        tokenizer = source.spec
    elif source.folder.is_dir():
        tokenizer = f"{path.rstrip('/')}/tokenizer.json"
    else:
        raise UserError(
            f"there is no folder {path}; set --init.path to the folder of the weights, "
            "or to a Hub name (OWNER/NAME)"
        )
    if run.data.tokenizer == "init":
        run = _with_tokenizer(run, tokenizer)
    if implements(run.model, SupportsPretrained):
        return dataclasses.replace(run, init=init)
    return dataclasses.replace(run, init=init, model=init.model(run.model))


def _with_tokenizer(run: config.Run, tokenizer: str) -> config.Run:
    options = dataclasses.replace(run.data, tokenizer=tokenizer)
    return dataclasses.replace(run, data=options)


def _grow_embedding(run: config.Run, requested: int | None) -> config.Run:
    """Adds rows for the tokens that were added to a pretrained tokenizer."""
    model = run.model
    spec = run.data.tokenizer
    if not isinstance(model, config.GPT):
        return run
    if not (hub.is_hub_name(spec) or storage.as_path(spec).exists()):
        return run  # bytes or bpe:N, whose ids mean nothing to the model
    vocab = data.load_tokenizer(spec).vocab_size
    grown = run.init.fit_vocab(model, vocab, requested)
    if grown != model:
        is_frozen = run.lora.rank and "embedding" not in (run.trainable or "")
        hint = "; to train all of them, pass --trainable embedding"
        logger.info(
            f"the tokenizer has {vocab:,} tokens and the embedding {model.vocab:,} "
            f"rows: the added rows start at the mean{hint if is_frozen else ''}"
        )
    return dataclasses.replace(run, model=grown)


def load_tokens(
    options: config.Data, corpus: str, before_bpe: Callable[[int], None] | None = None
) -> data.Tokens:
    """Opens the token files of a corpus, and encodes it first if necessary.

    The processes of a job that share `options.cache` share the encoding.
    `before_bpe` is as in `data.load`.
    """
    is_main = corpus == options.corpus
    return data.load(
        corpus,
        options.tokenizer,
        eval_fraction=options.eval_fraction,
        text_field=options.text_field,
        cache=options.cache,
        encoding=options.encoding,
        validation=options.validation if is_main else None,
        columns=options.columns,
        mix=options.mix if is_main else (),
        keep_outdated=options.overlong == "split",
        hosts=get_process_position(),
        before_bpe=before_bpe,
        split_by_line=options.order_version == 1,
        release=options.release,
    )


def load_with_open_split(
    run: config.Run, before_bpe: Callable[[int], None]
) -> tuple[config.Run, data.Tokens]:
    """Loads a run's tokens; an open `eval_fraction` grows for a small file of rows."""

    def load(fraction: float) -> tuple[config.Run, data.Tokens]:
        options = dataclasses.replace(run.data, eval_fraction=fraction)
        tokens = load_tokens(options, options.corpus, before_bpe)
        return dataclasses.replace(run, data=options), tokens

    if not is_auto(run.data, "eval_fraction"):
        return load(run.data.eval_fraction)
    if (stored := resume.read_resumed_json(run)) is not None:
        return load(stored["data"]["eval_fraction"])
    first = float(run.data.eval_fraction)
    resolved, tokens = load(first)
    # The other corpora of a mixture may be large, and would lose that fraction too.
    is_split = tokens.meta.get("split") == "document" and not run.data.validation
    if not is_split or tokens.flags("train") is None or tokens.mix:
        return resolved, tokens
    count = sum(tokens.meta["documents"].values())
    larger = (x for x in EVAL_FRACTIONS if x * count <= MAX_HELD_OUT_ROWS)
    fraction = max(larger, default=first)
    return load(fraction) if fraction > first else (resolved, tokens)


def resolve_seq_len(run: config.Run, tokens: data.Tokens) -> config.Run:
    """Gives a fine-tune the length of its conversations, unless `seq_len` is set.

    A run that resumes keeps its length.

    Raises:
        UserError: the length loses many responses, and `data.overlong` is "auto"; or a
            new run would exceed its base model's context.
    """
    corpora = {run.data.corpus: tokens} | {x.name: x.tokens for x in tokens.mix}
    longest = [_measure_longest_example(run, x) for x in corpora.values()]
    if is_auto(run, "seq_len") and run.init.path is not None:
        if (stored := resume.read_resumed_json(run)) is not None:
            length = stored["length"]
        else:
            length = max(_round_up(size) or run.seq_len for size in longest)
            length = min(length, read_context(run.init) or run.seq_len)
        run = dataclasses.replace(run, seq_len=int(length))
    _check_context(run)
    if run.data.overlong == "auto" and 0 < run.seq_len < max(longest):
        for name, corpus in corpora.items():
            _check_lost_tokens(run, name, corpus, max(longest))
    return run


def _check_context(run: config.Run) -> None:
    """Rejects positions that a published model has not seen, unless RoPE is changed."""
    is_extended = {"rope_theta", "rope_scaling"} & {*run.model_overrides}
    if run.init.path is None or is_extended or saved_run.is_run(run.init.path):
        return
    context = run.init.read_context()
    if 0 < context < run.seq_len and resume.read_resumed_json(run) is None:
        raise UserError(
            f"--seq-len {run.seq_len} exceeds the context of {run.init.path}, which is "
            f"{context}; lower it, or extend the context with --model.rope-theta"
        )


def _check_lost_tokens(
    run: config.Run, name: str, corpus: data.Tokens, longest: int
) -> None:
    if (flags := corpus.flags("train")) is None:
        return
    share = rows.has_pairs(corpus) and rows.shares_prefixes(run, corpus)
    _, packed = prefixes.pack_examples(corpus.train, flags, run.seq_len, "auto", share)
    _, starts, stops = packing.find_spans(flags)
    lost = packed.lost_targets / max(int((stops - starts).sum()), 1)
    if lost <= MAX_LOST_FRACTION:
        return
    length = _round_up(longest)
    context = read_context(run.init) if run.init.path else 0
    caveat = ""
    if longest <= context:
        length = min(length, context)
    elif context:
        caveat = f" but exceeds the model's context of {context}"
    raise UserError(
        f"a sequence length of {run.seq_len} loses {lost:.1%} of the response tokens "
        f"of {name}; pass --seq-len {length}, which fits every conversation{caveat}, "
        "or --data.overlong truncate, drop or split"
    )


def _measure_longest_example(run: config.Run, tokens: data.Tokens) -> int:
    flags: Any = tokens.flags("train"), tokens.flags("eval")
    if not rows.has_pairs(tokens):
        return max(map(packing.measure_longest_conversation, flags))
    index = partial(prefixes.index_pairs, share=rows.shares_prefixes(run, tokens))
    splits = map(index, (tokens.train, tokens.eval), flags, strict=True)
    return max(int(pairs.positions_n.max()) for pairs in splits)


def _round_up(length: int) -> int:
    return packing.round_up(length, LENGTH_MULTIPLE)


def read_context(init: config.Init) -> int:
    """Returns the longest sequence that the base model supports; 0 if it is unknown."""
    if not saved_run.is_run(init.path):
        return init.read_context()
    base = saved_run.load_config(saved_run.to_folder(init.path or ""))
    return max(init.read_context(), base.seq_len)
