"""Resolves a run's inputs: its base model and its tokens."""

import dataclasses

from jaxlab import config, data, storage
from jaxlab.data import hub
from jaxlab.errors import ConfigError, UserError
from jaxlab.system import logs
from jaxlab.system.coordination import get_process_position
from jaxlab.training import saved_run

logger = logs.get_logger(__name__)


def resolve_init(run: config.Run) -> config.Run:
    """Takes the architecture, and the tokenizer if it is "init", from `init.path`.

    The run's `scan`, `remat` and `dtype` are kept. Hub names are pinned to a commit.

    Raises:
        UserError: `init.path` has no model that jaxlab can load.
    """
    init = run.init
    tokenizer = run.data.tokenizer
    if hub.is_hub_name(tokenizer):
        run = _with_tokenizer(run, hub.resolve(tokenizer, files=hub.TOKENIZER).spec)
    if init.path is None:
        if tokenizer == "init":
            raise ConfigError("data.tokenizer is init, and there is no --init.path")
        if init.revision is not None:
            raise ConfigError(
                f"init.revision is {init.revision}, and there is no --init.path"
            )
        return run
    resolve = saved_run.resolve_run_init if saved_run.is_run(init.path) else _resolve_hf
    requested = run.model.vocab if isinstance(run.model, config.GPT) else None
    return _grow_embedding(resolve(run), requested)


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


def load_tokens(options: config.Data, corpus: str) -> data.Tokens:
    """Opens the token files of a corpus, and encodes it first if necessary.

    The processes of a job that share `options.cache` share the encoding.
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
    )
