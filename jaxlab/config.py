"""The settings of a run, as frozen dataclasses, with `load`, `parse` and `save`.

A config file (`configs/*.py`) is ordinary Python with a function `config() -> Run`.
Command-line flags override single fields (`--optimizer.lr 1e-3`), and the run folder
gets a `config.json` that reproduces the run. The trainer rejects incompatible fields
before it compiles anything, with both values in the message.
"""

import contextlib
import dataclasses
import glob
import json
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Annotated, Any, Literal

import tyro

from jaxlab import storage
from jaxlab.config_json import (
    from_json,
    infer_release,
    omit_later_defaults,
    read_json,
    to_json,
)
from jaxlab.core.model import (
    DPO_BETA,
    Model,
    ModelConfig,
    SupportsResolve,
    implements,
)
from jaxlab.errors import ConfigError
from jaxlab.islands.config import Island
from jaxlab.models.gpt_config import GPT
from jaxlab.models.gpt_sizes import (
    ADJUSTABLE_FIELDS as ADJUSTABLE_FIELDS,
)
from jaxlab.models.gpt_sizes import (
    EXECUTION_FIELDS as EXECUTION_FIELDS,
)
from jaxlab.models.gpt_sizes import Scales
from jaxlab.models.layer_sizes import RopeScaling
from jaxlab.models.pretrained import PretrainedLoader
from jaxlab.optimizers import (
    AdamW,
    Gossip,
    NoLoCo,
    Optax,
    OptimizerConfig,
)
from jaxlab.parallel.mesh_config import Distributed, MeshShape
from jaxlab.system import releases
from jaxlab.system.allocator import is_cpu_only
from jaxlab.system.auto import AutoFields, auto
from jaxlab.system.package import find_config
from jaxlab.system.python_files import execute_file

if TYPE_CHECKING:
    import chex
    from jax.sharding import Mesh

    from jaxlab.strategies.tensor_parallel import ManualGradient

__all__ = [
    "AdamW",
    "Checkpoint",
    "Data",
    "Distributed",
    "Evaluate",
    "GPT",
    "Gossip",
    "Health",
    "Init",
    "Island",
    "LoRA",
    "MeshShape",
    "ModelConfig",
    "NoLoCo",
    "Optax",
    "OptimizerConfig",
    "Parallel",
    "RopeScaling",
    "Run",
    "Sample",
    "Scales",
    "auto",
    "load",
    "parse",
    "save",
]


@dataclass(frozen=True)
class Data(AutoFields):
    """The training corpus and its tokenization."""

    corpus: str = "stdlib"
    """training corpus: stdlib (the source of Python's standard library), pydocs or
    linuxdocs (Debian packages), or a folder, glob or file: plain text, or .jsonl,
    .json, .csv, .tsv, .parquet or .arrow with one document a record, optionally
    compressed; or token files from `jaxlab data`, llm.c or nanoGPT; may be an s3:// or
    gs:// URL, a folder that `datasets` saved, or a Hub dataset:
    `OWNER/NAME[@REVISION][:CONFIG[:SPLIT]]`"""
    tokenizer: str = "bytes"
    """bytes; bpe:4096, which trains a BPE vocabulary of that size on the corpus; the
    path of a tokenizer.json; or init, the tokenizer in init.path"""
    text_field: str = "text"
    """field or column that holds a record's text; message.text selects a nested field
    """
    eval_fraction: float = 0.01
    """fraction of the documents held out for evaluation, if the corpus has no
    validation split; finetune_hf raises it for a small file of rows"""
    isolate_documents: bool = False
    """mask attention and loss across the boundaries of packed documents"""
    cache: str | None = None
    """folder for tokenized corpora; None: $JAXLAB_CACHE, or ~/.cache/jaxlab"""
    threads: int = 2
    """threads that prefetch batches"""
    encoding: str | None = None
    """text encoding, such as cp1252; None: UTF-8, or as the byte order mark specifies
    """
    validation: str | None = None
    """a separate corpus to evaluate on; None: files named validation next to files
    named train, or else a fraction of the documents"""
    columns: tuple[str, ...] = ()
    """PART=COLUMN pairs for records whose columns have unusual names, such as
    prompt=query response=reply; the parts are messages, prompt, response, input,
    system, history, reasoning, tools, role, content, chosen and rejected"""
    overlong: Literal["auto", "truncate", "drop", "split"] = "auto"
    """a conversation longer than the sequence length: truncate it at a turn, drop it,
    or split it into independent chunks; auto: truncate it, but refuse to lose over 5%
    of the tokens in the loss"""
    mix: tuple[str, ...] = ()
    """further corpora, each as CORPUS=FRACTION of the training sequences, such as
    code=0.2; data.corpus gets the rest"""
    allow_change: bool = False
    """resume on another corpus than the run has trained on so far, or another split"""
    share_prefixes: bool = field(default=True, kw_only=True)
    """compute a beginning that packed rows have in common, such as a system prompt,
    once for each sequence; it applies to the built-in model, and not on TPU, or on a
    GPU that has less work without it"""
    pack_len: int | None = field(default=None, kw_only=True)
    """tokens to which sequences are filled; a longer conversation gets a sequence of
    its own, of up to seq_len; None: seq_len, but a fine-tune chooses it together with
    an open batch_size"""
    allow_omissions: bool = field(default=False, kw_only=True)
    """train although the chat template omits responses, their tool calls or their
    reasoning, or although the rows have images, which the model does not see"""
    order_version: Literal[1, 2] = field(default=2, kw_only=True)
    """1: neighbors in the file share a sequence, and the JSON records of one line share
    a split; set when runs of jaxlab 0.7 and earlier resume"""
    release: Annotated[str, tyro.conf.Suppress] = field(
        default=releases.CURRENT, kw_only=True, compare=False
    )
    """The release of jaxlab that began the run, whose behavior the run keeps. It is a
    record and has no flag. It is in this section because `training.load_tokens` gets no
    other."""

    def __post_init__(self) -> None:
        releases.parse_release(self.release)
        if self.pack_len is not None and self.pack_len < 1:
            raise ConfigError(
                f"data.pack_len is {self.pack_len}, but must be at least 1, or None"
            )


@dataclass(frozen=True)
class Parallel:
    """Communication of activations in tensor and pipeline parallelism."""

    overlap: Literal[
        "off",
        "plain",
        "auto",
        "ring",
        "bidirectional",
        "best",
        "ring-saved",
        "xla",
        "maxtext",
        "ring-memcpy",
        "ring-regather",
    ] = "best"
    """tensor-parallel collectives. best: the result of `jaxlab overlap tune`, or off
    without one; off: the compiler inserts them; xla, maxtext: the same, with XLA's
    default options or MaxText's; plain: manual collectives with sequence parallelism;
    ring: also overlapped with the matmuls (collective matmul), as ring-saved, or on TPU
    as ring-regather; ring-saved: keeps gathered activations for the backward pass;
    ring-regather: gathers them again, to save memory; bidirectional: rings in both
    directions; ring-memcpy: ring-saved by the copy engines of a process's GPUs; auto:
    the same as best"""
    microbatches: int = 0
    """maximum number of pipeline micro-batches; more shrink the pipeline bubble; 0:
    four per stage"""

    @property
    def is_tuned(self) -> bool:
        """Whether `overlap` leaves the mode to `jaxlab overlap tune`."""
        return self.overlap in ("best", "auto")

    @property
    def is_manual(self) -> bool:
        """Whether `overlap` names a mode with manual collectives."""
        return not self.is_tuned and self.overlap not in ("off", "xla", "maxtext")

    def resolve(
        self, model: Model, mesh: "Mesh", length: int, freezes: bool, best: str = "off"
    ) -> "Parallel":
        """Replaces overlap `best` by the mode `best`; no other argument matters."""
        mode = best if self.is_tuned else self.overlap
        return dataclasses.replace(self, overlap=mode)

    def build(
        self, model: Model, params: "chex.ArrayTree", mesh: "Mesh", **sizes: Any
    ) -> "ManualGradient | None":
        """Builds the gradient with manual collectives; None: the compiler adds them."""
        if not self.is_manual or mesh.shape["tensor"] == 1:
            return None
        from jaxlab.strategies import tensor_parallel

        return tensor_parallel.build_manual_gradient(
            self.overlap, model, params, mesh, **sizes
        )


@dataclass(frozen=True)
class Health:
    """Fault checks within the run; `jaxlab supervise` detects other faults."""

    plan_mesh: bool = False
    """probe the links between processes at start-up, and order the devices so that mesh
    neighbours avoid slow links"""
    sdc_check_every: int = 100
    """steps between checks for silent data corruption, which compare replicated arrays
    across devices, name the faulty device and stop without saving; also runs before
    each save; 0: never"""
    monitor: bool = True
    """split each rank's step time by cause, warn of stragglers, stalls, slowdowns and
    loss spikes, and write both to monitor/ in the run folder"""


@dataclass(frozen=True)
class Evaluate:
    """Evaluation of the held-out loss."""

    every: int | None = None
    """steps between evaluations; 0: only at the end; None: as many as give a curve of
    ten points or more, in under a tenth of the training time"""
    batches: int = 16
    """maximum size of the fixed sample of the held-out data, in batches of 16 sequences
    whatever batch_size is; 0: all"""
    holdout_fraction: float = 0.0
    """fraction of the held-out data that training does not evaluate on, and which
    `jaxlab research confirm` uses"""
    version: Literal[1, 2] = field(default=2, kw_only=True)
    """1: the first batches instead of a sample, and no evaluation at step 0; set when
    runs of jaxlab 0.7 and earlier resume"""

    def __post_init__(self) -> None:
        if not 0 <= self.holdout_fraction < 1:
            raise ConfigError(
                f"evaluate.holdout_fraction is {self.holdout_fraction}, but must be at "
                "least 0 and below 1"
            )


@dataclass(frozen=True)
class Checkpoint:
    """Checkpoint frequency and retention."""

    every: int = 100
    """steps between checkpoints; 0: only at the end; an evaluation between two of them
    writes a snapshot first"""
    keep_last: int = 2
    """number of latest checkpoints to keep"""
    keep_best: int = 1
    """number of additional checkpoints with the lowest evaluation loss to keep"""
    snapshot_seconds: float = 0.0
    """seconds between snapshots, lightweight checkpoints that bound the work lost in a
    crash; 0: none, except under `jaxlab supervise`, which chooses the interval"""
    snapshot_folder: str = ""
    """host-local folder for snapshots, if the shared file system is too slow; each is
    replicated to a second host; `~` and environment variables are expanded; empty: next
    to the checkpoints"""
    keep_every: int = 0
    """also keep each checkpoint whose step is a multiple of this; 0: none"""


@dataclass(frozen=True)
class Sample:
    """The text sample that is generated after each evaluation."""

    prompt: str = "def "
    """prompt; a model trained on conversations gets a question from the data instead"""
    tokens: int = 200
    """number of tokens to generate; 0: no sample"""
    temperature: float = 0.8
    """sampling temperature; 0: greedy decoding"""
    top_k: int = 0
    """sample among the k most likely tokens; 0: among all"""
    top_p: float = 0.95
    """nucleus sampling: sample among the most likely tokens with this total probability
    """


@dataclass(frozen=True)
class Init(PretrainedLoader):
    """Pretrained weights to start from."""

    path: str | None = None
    """a Hugging Face language model or peft adapter, as a Hub name (OWNER/NAME) or a
    folder, or a jaxlab run; None: random initialization"""
    revision: str | None = None
    """branch, tag or commit of a Hub model, or step of a jaxlab run; None: the one that
    this run started with, or else the latest"""
    adapter: str | None = None
    """a peft adapter, or a LoRA run as RUN[@STEP], to continue on the base model in
    init.path; it is set for you if init.path is one"""

    def split_adapter(self) -> "Init":
        """Moves a peft adapter from `path` to `adapter`, and puts its base there."""
        sources = self._find_base_and_adapter()
        return self if sources is None else Init(*sources)


@dataclass(frozen=True)
class LoRA:
    """LoRA: trains low-rank adapters instead of the model's matrices."""

    rank: int = 0
    """LoRA rank, such as 16; freezes the base weights; use about ten times the learning
    rate of full fine-tuning; 0: no LoRA"""
    alpha: float = 32.0
    """LoRA alpha: adapters are scaled by alpha / rank"""
    target_modules: str | None = None
    """regular expression for the matrices to adapt (target modules), such as
    attention/[qv]; None: all but the embedding, output head and expert router"""


@dataclass(frozen=True)
class Run(AutoFields):
    """One training run of a language model.

    With --dry-run, `jaxlab train` only prints it. Adding --target cuda:h100:8 compiles
    it for those GPUs instead, and reports whether it fits.
    """

    out: str = "runs/gpt"
    """run folder, or an s3:// or gs:// URL; if it has a checkpoint, the run resumes
    from it"""
    steps: int = 1000
    """total optimizer steps, including those before a resume"""
    seed: int = 0
    """random seed of the initialization, the data order and the samples"""
    batch_size: int = 16
    """global batch size, in sequences"""
    seq_len: int = auto(256)
    """sequence length, in tokens; unless you or the config set it, a fine-tune takes
    that of its longest conversation, up to the model's context"""
    grad_accum_steps: int = auto(1)
    """gradient accumulation steps (micro-batches per optimizer step); unless you set
    it, it grows until the step fits the accelerator"""
    z_loss: float = 0.0
    """z-loss coefficient, which penalizes the squared log-partition of the softmax; 0:
    off"""
    ema: float | None = None
    """evaluate and export an exponential moving average (EMA) of the weights, whose
    decay warms up to this value, such as 0.999; None: no EMA"""
    on_nonfinite: Literal["stop", "skip"] = "stop"
    """on a NaN or infinite loss or gradient: stop the run, or skip the step"""
    log_every: int = 10
    """steps between logged training metrics"""
    profile: bool = False
    """trace four early steps into the run's profile/ folder, for xprof"""
    model: ModelConfig = field(default_factory=GPT)
    """the model: GPT, or a dataclass of your own"""
    init: Init = field(default_factory=Init)
    data: Data = field(default_factory=Data)
    optimizer: OptimizerConfig = field(default_factory=AdamW)
    """the optimizer: --optimizer adamw, muon, gossip, noloco, diloco or a name in
    optax; in a Python config AdamW, Gossip, NoLoCo, Optax or a dataclass of your own"""
    mesh: MeshShape = field(default_factory=MeshShape)
    parallel: Parallel = field(default_factory=Parallel)
    distributed: Distributed = field(default_factory=Distributed)
    health: Health = field(default_factory=Health)
    evaluate: Evaluate = field(default_factory=Evaluate)
    checkpoint: Checkpoint = field(default_factory=Checkpoint)
    sample: Sample = field(default_factory=Sample)
    loggers: tuple[Any, ...] = ("jsonl", "tensorboard")
    """metric loggers: jsonl, tensorboard, wandb; in a Python config also your own
    functions and dataclasses"""
    trainable: str | None = None
    """regular expression for the weights to train, such as layer_29|norm; all others
    are frozen; None: all weights, or the adapters with lora.rank"""
    frozen_dtype: Literal["auto", "float32", "bfloat16", "int8", "nf4"] = "auto"
    """storage dtype of frozen weights; auto: the compute dtype; int8 and nf4: quantize
    the layers' matrices to 8 bits, or to the 4 bits of QLoRA"""
    trainable_tokens: tuple[int, ...] | None = field(default=None, kw_only=True)
    """token ids whose rows of a frozen embedding and output head are trained; None: the
    corpus's special tokens that the base model has not learned; empty: none"""
    lora: LoRA = field(default_factory=LoRA)
    lora_dropout: float = field(default=0.0, kw_only=True)
    """with lora.rank: probability that an adapter drops an input in training, such as
    0.05"""
    island: Island | None = None
    """train one model together with other jobs, by streaming gossip; any of its
    flags turns it on, as does --island; None or --no-island: train alone"""
    # Keyword-only, so that the positional fields of subclasses stay where they are.
    epochs: float | None = field(default=None, kw_only=True)
    """passes over the training data, such as 3 or 0.5, in place of steps; None: use
    steps"""
    deterministic: bool = field(default=False, kw_only=True)
    """on GPUs, use XLA's deterministic kernels, so that a repeated or resumed run is
    bitwise identical; slower; CPUs and TPUs are always deterministic"""
    balance_loss: float | None = field(default=None, kw_only=True)
    """with model.experts: coefficient of the load balancing loss; None: 0.01, or 0 with
    init.path"""
    dpo_beta: float = field(default=DPO_BETA, kw_only=True)
    """with preference pairs: DPO's beta; a higher one keeps the model nearer its base
    """
    model_overrides: tuple[str, ...] = field(default=(), kw_only=True)
    """with init.path: fields of model that keep this config's value, such as
    rope_theta; each --model flag adds its field"""
    recipe: Literal[1, 2] = field(default=2, kw_only=True)
    """1: the EMA has no warmup, Muon also takes the embedding and the head, and experts
    are not balanced; set when such runs of jaxlab 0.6 and earlier resume"""
    allow_change: bool = field(default=False, kw_only=True)
    """resume with another seed, sequence length, learning rate or other setting of the
    training than the run has had so far"""


# ------------------------------------------------------------------ files


def load(path: str | storage.AnyPath, code: str | Path | None = None) -> Any:
    """Loads a config from a Python file's `config()`, or from a saved config.json.

    Args:
        path: the file, or the name of a shipped config, such as `gpt_tiny`. The
            config.json of a run folder may be in a bucket, and its relative paths are
            resolved from the directory in which the run was started.
        code: for a config.json that names the user's own classes, the Python file that
            defines them; it is executed. With None, using those fields raises.

    Raises:
        ConfigError: the file is missing or defines no config.

    Examples:
        >>> from jaxlab import config
        >>> run = config.load("gpt_tiny")
        >>> config.save(run, "config.json")
        >>> config.load("config.json") == run
        True
    """
    return _load(path, code)[0]


def _load(
    path: str | storage.AnyPath, code: str | Path | None
) -> tuple[Any, ModuleType | None]:
    """Returns the config of `load`, and its module if it is a Python file."""
    path = storage.as_path(path)
    if isinstance(path, Path):
        path = find_config(path)
    elif path.suffix != ".json" or not path.is_file():
        raise ConfigError(f"no config file {path}; only JSON is read from a bucket")
    if not isinstance(path, Path) or path.suffix == ".json":
        namespace = None if code is None else vars(_execute_file(find_config(code)))
        stored = read_json(path)
        run = from_json(stored, path.name, namespace)
        if isinstance(run, Run) and path.name == "config.json":
            run = _anchor_paths(_pin_release(run, stored, path.parent), path.parent)
        return run, None
    module = _execute_file(path)
    if not hasattr(module, "config"):
        raise ConfigError(f"{path} has no function config() that returns a Run")
    return module.config(), module


def _pin_release(run: Run, stored: dict[str, Any], folder: storage.AnyPath) -> Run:
    """Gives the config of a stored run the release that began it, and its data order.

    A config that a user or `describe` wrote may lack the same fields, but has no run.
    """
    has_run = (folder / "versions.json").is_file()
    if not (has_run and "data" in stored and isinstance(run.data, Data)):
        return run
    options = dataclasses.replace(
        run.data,
        release=infer_release(stored),
        order_version=stored["data"].get("order_version", 1),
    )
    return dataclasses.replace(run, data=options)


def _anchor_paths(run: Run, folder: storage.AnyPath) -> Run:
    """Makes a saved run's relative paths absolute, if it was started elsewhere.

    If its folder has moved since, only paths that lead nowhere from here are changed.
    """
    try:
        origin = json.loads((folder / "versions.json").read_text())["directory"]
        if os.path.samefile(origin, "."):
            return run
    except OSError, ValueError, KeyError, TypeError:  # not recorded, or gone
        return run
    out = run.out if storage.is_url(run.out) else os.path.join(origin, run.out)
    unmoved = os.path.realpath(out) == os.path.realpath(str(folder))

    def anchor(path: Any) -> Any:
        def exists(root: str) -> bool:  # a corpus may be a glob
            matches = glob.iglob(path, root_dir=root, recursive=True)
            return os.path.exists(os.path.join(root, path)) or any(matches)

        if path in (None, "bytes", "init", "stdlib", "pydocs", "linuxdocs"):
            return path
        is_there = exists(origin) and (unmoved or not exists("."))
        return os.path.join(origin, path) if is_there else path

    names = "corpus", "tokenizer", "validation", "cache"
    paths = {name: anchor(getattr(run.data, name)) for name in names}
    parts = (entry.rpartition("=") for entry in run.data.mix)
    mix = tuple(anchor(corpus) + equals + weight for corpus, equals, weight in parts)
    return dataclasses.replace(
        run,
        out=out if unmoved else run.out,
        init=dataclasses.replace(run.init, path=anchor(run.init.path)),
        data=dataclasses.replace(run.data, mix=mix, **paths),
    )


def _execute_file(path: Path) -> ModuleType:
    if path.suffix != ".py":
        raise ConfigError(f"{path} is neither a .py nor a .json config")
    return execute_file(path)


def parse(argv: Sequence[str], prog: str = "jaxlab train") -> Any:
    """Parses a command line: a config, followed by flags that override its fields.

    `--optimizer NAME` and `--optimizer.inner NAME` select an optimizer, and any
    `--island` flag makes the run an island; their fields are then flags as well.
    Other trainers' flags, such as `--learning-rate`, work where they mean the same.
    `--help`, `--help SECTION` and `--help-all` print the flags, and exit.

    Defaults may depend on the flags: a config file's optional function
    `adapt_to_flags(run, previous, on_cpu)` gets the run with the flags applied, the run
    that is already in `run.out` or None, and whether it trains on CPU. The flags are
    applied again to the run that it returns.

    Args:
        argv: the `path` of `load`, then flags; `--code FILE` is its `code`.
        prog: the program's name in messages.

    Returns:
        The config, of the type that the file's `config()` returns.

    Raises:
        ConfigError: a usage error, in one line with the closest valid flag.

    Examples:
        >>> from jaxlab import config
        >>> config.parse(["gpt_tiny", "--optimizer.lr", "1e-4"]).optimizer.lr
        0.0001
    """
    # Imported here, since `config_flags` is only needed for a command line.
    from jaxlab.config_flags import apply_flags
    from jaxlab.system.flags.config_help import take_help

    base = Run()
    flags = list(argv)
    code = None
    module = None
    if "--code" in flags[:-1]:
        index = flags.index("--code")
        code = flags[index + 1]
        del flags[index : index + 2]
    help_request, _ = take_help(flags)
    if flags and not flags[0].startswith("-"):
        base, module = _load(flags.pop(0), code)
    elif help_request is None:
        raise ConfigError(
            f"usage: {prog} CONFIG [--field value ...], such as: {prog} gpt_tiny "
            "--steps 60 (`jaxlab configs` lists the configs)"
        )
    adapt_to_flags: Any = getattr(module, "adapt_to_flags", None)

    def adapt(run: Any) -> Any:
        return adapt_to_flags(run, _load_previous(run.out), is_cpu_only(os.environ))

    return apply_flags(
        base,
        flags,
        f"{prog} CONFIG",
        is_language_model=isinstance(base, Run),
        adapt=adapt if adapt_to_flags else None,
    )


def _load_previous(out: str) -> Run | None:
    """Returns the config in a run folder; None if there is no readable one."""
    with contextlib.suppress(ConfigError):
        previous = load(storage.as_path(out) / "config.json")
        return previous if isinstance(previous, Run) else None
    return None


def save(run: Any, path: str | storage.AnyPath) -> None:
    """Saves a config as JSON, from which `load` returns an equal one."""
    storage.write_text(storage.as_path(path), json.dumps(to_json(run), indent=1) + "\n")


def describe(run: Any) -> dict[str, Any]:
    """Returns a config's JSON and corpus version; UserError if there is no corpus."""
    from jaxlab.data.corpora import corpus_version

    data = getattr(run, "data", None)  # an RL config has no corpus
    version = None
    if isinstance(data, Data):
        version = corpus_version(data.corpus, data.release)
    return {"config": omit_later_defaults(to_json(run)), "data": version}


def resolve_model(model: ModelConfig, tokenizer_vocab: int) -> ModelConfig:
    """Fills in tokenizer-dependent fields; raises ConfigError on incompatible sizes."""
    if implements(model, SupportsResolve):
        return model.resolved(tokenizer_vocab)
    return model
