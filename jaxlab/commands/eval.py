"""Evaluates a trained run on held-out data.

For a language model: the loss on its eval split, another corpus or an entire file, or
its results on tasks of lm-evaluation-harness.

jaxlab eval runs/gpt_tiny
jaxlab eval runs/gpt_tiny --corpus book.txt
jaxlab eval runs/gpt_tiny --tasks arc_easy my_task.yaml

For a GUI agent: its success rate on held-out episodes, compared with an expert, a
random policy and the agent given shuffled instructions. It also reports the fraction of
the problems that occurred in training, and the success rate on the others. On pixels,
MiniWoB++ is scored by Farama's own environments, in a browser driven by Selenium.

jaxlab eval runs/gui_miniwob --tasks click-dialog --seeds 1000000:1000200
jaxlab eval runs/gui_miniwob --check
jaxlab eval runs/gui_miniwob --actors policy --render-dir episodes
"""

import dataclasses
import json
import logging
import re
import sys
from pathlib import Path
from typing import Annotated, Any, Literal

import tyro

from jaxlab.errors import ConfigError
from jaxlab.system import logs
from jaxlab.system.files import normalize_path, require_local
from jaxlab.system.flags import parse_options, program_name

logger = logs.get_logger(__name__)


@dataclasses.dataclass(frozen=True)
class Evaluation:
    """Prints the loss of a language model on held-out text, as JSON.

    The loss is in nats per token, and comes with perplexity and bits per byte. On
    preference pairs, a run gets DPO's loss, accuracy and rewards instead. Given the
    folder of a GUI agent, --help shows the options for agents.
    """

    folder: Annotated[str | Path, tyro.conf.Positional, tyro.conf.arg(metavar="FOLDER")]
    """a run or a Hugging Face checkpoint, as a folder or bucket URL, or a Hub name
    (OWNER/NAME or OWNER/NAME@REVISION)
    """
    corpus: str | None = None
    """corpus to evaluate on: an entire file or folder, or the eval split of a built-in
    corpus such as pydocs and of the one that the run trained on; None: the latter
    """
    batches: int = 0
    """maximum number of batches of 16 sequences, as a fixed sample; 0: all"""
    code: str | None = None
    """Python file that defines the run's custom model or optimizer; it is executed"""
    tasks: tuple[str, ...] = ()
    """lm-evaluation-harness tasks (names or YAML files) to run instead of the loss"""
    limit: int = 0
    """maximum examples per task; 0: all"""
    shots: int | None = None
    """number of few-shot examples; None: the task's default"""
    chat: bool = False
    """apply the tokenizer's chat template to the tasks' prompts"""
    base: str | None = None
    """the run's base model (--init.path), if it has moved"""
    step: int | Literal["best"] | None = None
    """the run's checkpoint: a step, or best for the lowest eval/loss; None: the latest
    """
    seq_len: int | None = None
    """sequence length for --corpus; None: 512 for plain text, and enough for the
    longest conversation, both within the model's context
    """


@dataclasses.dataclass(frozen=True)
class AgentEvaluation:
    """Rolls out an agent on held-out episodes and prints its success rate, as JSON.

    Rates are per task and actor, with 95% confidence intervals; stderr gets them as a
    table. FOLDER/eval/ receives report.json, and all episodes in episodes.jsonl.
    """

    folder: tyro.conf.Positional[Path]
    """run folder"""
    tasks: tuple[str, ...] = ()
    """tasks to evaluate; empty: the run's tasks"""
    seeds: str | None = None
    """episode seeds for each task, FIRST:END (END excluded); training never uses seeds
    from 1000000 on; None: 1000000:1000200, or one episode on OSWorld
    """
    actors: tuple[str, ...] = ()
    """policies to roll out: the agent (policy), the agent with other episodes'
    instructions (shuffled) or screens (swapped), a scripted expert (oracle), random
    actions (random); empty: all but swapped, or only policy on OSWorld
    """
    env: str | None = None
    """gymnasium environment id; None: jaxlab/Farama-v0 for MiniWoB++, else the run's
    own
    """
    workers: int = 2
    """number of parallel environments"""
    check: bool = False
    """recompute the last report from its saved episodes, without new rollouts"""
    render_dir: Path | None = None
    """folder for screenshots annotated with actions: for each task, one successful and
    one failed episode of the first of --actors
    """
    code: str | None = None
    """Python file that defines or imports the run's custom policy; it is executed"""
    initial: bool = False
    """evaluate the weights before any training, such as a pretrained model's; the
    report goes to FOLDER/eval/initial/
    """


@dataclasses.dataclass(frozen=True)
class _AnyEvaluation(Evaluation, AgentEvaluation):
    """The options of both kinds, so that no option's value is parsed as the folder."""

    folder: tyro.conf.Positional[str] = ""  # pyright: ignore[reportIncompatibleVariableOverride]


def main(arguments: list[str]) -> None:
    """Evaluates a language model or an agent, and prints the result as JSON."""
    prog = program_name("eval")
    without_help = [x for x in arguments if x not in ("-h", "--help")]
    folder = parse_options(_AnyEvaluation, without_help, prog).folder
    if folder and _is_agent(folder):
        require_local(folder, "an agent's run folder")
        result = evaluate_agent(parse_options(AgentEvaluation, arguments, prog))
    else:
        options = parse_options(Evaluation, arguments, prog)
        result = evaluate_tasks(options) if options.tasks else evaluate_loss(options)
    json.dump(result, sys.stdout, indent=1)
    print()


def _is_agent(folder: str) -> bool:
    """Returns whether a run is an agent's; raises UserError if there is no run."""
    from jaxlab import config
    from jaxlab.storage import as_path

    if _is_hf_checkpoint(folder):
        return False
    return not isinstance(config.load(as_path(folder) / "config.json"), config.Run)


def _is_hf_checkpoint(folder: str | Path) -> bool:
    from jaxlab.models.hf import is_checkpoint

    return is_checkpoint(folder)


def evaluate_loss(options: Evaluation) -> dict[str, object]:
    """Returns a language model's loss, perplexity and bits per byte."""
    from jaxlab.data.prefixes import has_pairs
    from jaxlab.inference import corpus_loss, pair_scores

    if _is_hf_checkpoint(options.folder) and options.corpus is None:
        raise ConfigError(
            f"{options.folder} has no corpus of its own to evaluate on: pass "
            "--corpus, such as --corpus pydocs, or --tasks"
        )
    if options.seq_len is not None and (options.seq_len < 1 or not options.corpus):
        raise ConfigError(
            f"--seq-len is {options.seq_len}, but must be positive, and needs --corpus"
        )
    model = _load_model(options)
    with logs.forward_to(print, stderr_level=logging.INFO):
        model, tokens = _load_corpus(options, model)
        for line in tokens.meta.get("manifest", ()):
            logger.info(line)
        if has_pairs(tokens.flags("eval")) and not _is_hf_checkpoint(options.folder):
            sequences = options.batches * corpus_loss.BATCH_SIZE
            scores = pair_scores.score_held_out_pairs(model, tokens, sequences)
        else:
            scores = corpus_loss.score_corpus(model, tokens, options.batches)
    validation = model.run.data.validation
    is_whole = options.corpus and validation == options.corpus
    return {
        "run": str(options.folder),
        "step": model.step,
        "corpus": validation or options.corpus or model.run.data.corpus,
        "part": "all" if is_whole else "held out",
        **scores,
    }


def _load_corpus(options: Evaluation, model: Any) -> tuple[Any, Any]:
    """Returns the model with the settings of its evaluation, and the tokens."""
    from jaxlab.data import hub
    from jaxlab.data.prefixes import has_pairs
    from jaxlab.inference import corpus_loss, pair_scores
    from jaxlab.training import trained

    # Use the saved tokenizer: bpe:4096 would train a new one, and a file may move.
    folder = hub.resolve(options.folder, files=hub.TOKENIZER).folder
    tokenizer = str(folder / "tokenizer.json")
    if (corpus := options.corpus) is not None:
        tokens = corpus_loss.load_if_trained_on(model, str(folder), corpus, tokenizer)
        if tokens is None:
            model = corpus_loss.select_corpus(model, corpus, tokenizer)
            tokens = trained.load_held_out(model, corpus)
        else:
            held_out = model.run.data.validation or "its held-out rows"
            logger.info(f"the run has trained on {corpus}, so this scores {held_out}")
        context = _read_context(options, model)[1]
        if has_pairs(tokens.flags("eval")) and options.seq_len is None:
            run = pair_scores.fit_length(model.run, tokens, context)
            return model._replace(run=run), tokens
        model = corpus_loss.choose_sequences(model, tokens, context, options.seq_len)
        return model, tokens
    own = model.run.data
    if not re.fullmatch(r"bytes|bpe:\d+", own.tokenizer):  # else the cache has them
        own = dataclasses.replace(own, tokenizer=tokenizer)
        model = model._replace(run=dataclasses.replace(model.run, data=own))
    return model, trained.load_held_out(model, own.corpus)


def evaluate_tasks(options: Evaluation) -> dict[str, object]:
    """Returns a language model's results on lm-evaluation-harness tasks."""
    from jaxlab.inference import eval_harness

    if options.seq_len is not None:
        raise ConfigError("--tasks use the model's whole context; remove --seq-len")
    model = _load_model(options)
    base, length = _read_context(options, model)
    tasks = [
        str(normalize_path(task)) if task.endswith((".yaml", ".yml")) else task
        for task in options.tasks
    ]
    results = eval_harness.evaluate(
        model,
        tasks,
        *(length, base.stop_ids, options.chat),
        limit=options.limit,
        shots=options.shots,
    )
    return {"run": str(options.folder), "step": model.step, "tasks": results}


def _read_context(options: Evaluation, model: Any) -> tuple[Any, int]:
    """Returns a model's `BaseModel`, and its context length as an export has it."""
    from jaxlab.models.hf.base_model import inspect_model, read_base

    run = model.run
    if _is_hf_checkpoint(options.folder):
        base = inspect_model(options.folder)
        return base, base.context or run.seq_len
    base = read_base(options.folder, run.init.path, run.out, options.base)
    return base, max(base.context, run.seq_len)


def _load_model(options: Evaluation) -> Any:
    from jaxlab.inference.generation import load_hf_as_trained, reject_run_options
    from jaxlab.training import trained

    if _is_hf_checkpoint(options.folder):
        reject_run_options(options.folder, options.base, options.step)
        return load_hf_as_trained(options.folder)
    return trained.load_trained(
        options.folder, options.code, options.base, sharded=True, step=options.step
    )


def evaluate_agent(options: AgentEvaluation) -> dict[str, object]:
    """Returns a GUI agent's evaluation report."""
    from jaxlab import config
    from jaxlab.rl.evaluation import evaluate, report

    if options.check and options.initial:
        raise ConfigError(
            "--check verifies the trained policy's report; omit --initial"
        )
    if options.check:
        run = config.load(options.folder / "config.json")
        return report.verify_report(options.folder, run.store)
    return evaluate.evaluate_run(
        options.folder,
        options.tasks,
        None if options.seeds is None else evaluate.parse_seeds(options.seeds),
        options.actors or None,
        env=options.env,
        workers=options.workers,
        render_dir=options.render_dir,
        code=options.code,
        initial=options.initial,
    )
