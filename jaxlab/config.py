"""The config of a run: frozen dataclasses, their loading, saving and validation.

A config file (`configs/*.py`) is ordinary Python with a function `config() -> Run`.
Command-line flags override single fields (`--optimizer.lr 1e-3`), and the run folder
gets a `config.json` that reproduces the run. Nothing here touches a device:
incompatible fields fail before compilation, with both values in the message.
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
from typing import TYPE_CHECKING, Any, Literal

from jaxlab import storage
from jaxlab.config_json import from_json, omit_later_defaults, read_json, to_json
from jaxlab.core.model import (
    Model,
    ModelConfig,
    SupportsMeshCheck,
    SupportsResolve,
    implements,
)
from jaxlab.errors import ConfigError
from jaxlab.islands.config import Island
from jaxlab.models.gpt_config import GPT
from jaxlab.models.gpt_sizes import (
    ADJUSTABLE_FIELDS,
    EXECUTION_FIELDS,
    RopeScaling,
    Scales,
)
from jaxlab.optimizers import (
    AdamW,
    Gossip,
    NoLoCo,
    Optax,
    OptimizerConfig,
    SupportsReplicas,
    get_inner,
)
from jaxlab.parallel.mesh_config import Distributed, MeshShape, check_multiple
from jaxlab.system.allocator import is_cpu_only
from jaxlab.system.auto import AutoFields, auto, auto_field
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
class Data:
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
    validation split"""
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
    system, history, reasoning, tools, role and content"""
    overlong: Literal["truncate", "drop", "split"] = "truncate"
    """a conversation longer than the sequence length: truncate it at a turn, drop it,
    or split it into independent chunks, as runs of jaxlab 0.2 do when they resume"""
    mix: tuple[str, ...] = ()
    """further corpora, each as CORPUS=FRACTION of the training sequences, such as
    code=0.2; data.corpus gets the rest"""
    allow_change: bool = False
    """resume on another corpus than the run has trained on so far"""
    order_version: Literal[1, 2] = field(default=2, kw_only=True)
    """1: neighbors in the file share a sequence, and the JSON records of one line share
    a split; set when runs of jaxlab 0.7 and earlier resume"""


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
    rings where they are predicted to be faster"""
    microbatches: int = 0
    """maximum number of pipeline micro-batches; more shrink the pipeline bubble; 0:
    four per stage"""

    @property
    def is_manual(self) -> bool:
        """Whether `overlap` names a mode with manual collectives."""
        return self.overlap not in ("best", "off", "xla", "maxtext")

    def resolve(
        self, model: Model, mesh: "Mesh", length: int, freezes: bool, best: str = "off"
    ) -> "Parallel":
        """Replaces overlap `best` by the mode `best`; no other argument matters."""
        mode = best if self.overlap == "best" else self.overlap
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

    every: int = 100
    """steps between evaluations; 0: only at the end"""
    batches: int = 16
    """maximum number of batches, as a fixed sample of the held-out data; 0: all"""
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
class Init:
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

    def model(self, base: ModelConfig) -> GPT:
        """Returns the checkpoint's architecture, with `scan`, `remat`, `dtype` kept.

        Raises:
            UserError: the folder has no model that jaxlab can load.
        """
        from jaxlab.models import hf

        if not isinstance(base, GPT):
            raise ConfigError(
                f"init.path {self.path} has weights of a GPT, and the model is "
                f"{type(base).__name__}, which has no method load_weights(folder)"
            )
        kept = {name: getattr(base, name) for name in EXECUTION_FIELDS}
        return dataclasses.replace(hf.load_config(self.locate()), **kept)

    def params(
        self,
        model: ModelConfig,
        shardings: "chex.ArrayTree",
        keep: Any = None,
        dtype_fn: Any = None,
    ) -> "chex.ArrayTree":
        """Loads the weights with these shardings; see `hf.load_params`.

        The model's `ADJUSTABLE_FIELDS` may differ from the checkpoint's.

        Raises:
            UserError: they belong to another model.
        """
        from jaxlab.models import hf

        assert isinstance(model, GPT)
        stored = hf.load_config(self.locate())
        settings = {name: getattr(stored, name) for name in ADJUSTABLE_FIELDS}
        model = dataclasses.replace(model, **settings)
        return hf.load_params(self.locate(), model, shardings, keep, dtype_fn)[1]

    def fingerprint(self) -> str:
        """Returns a quick hash of the weight files; "" if there are none."""
        from jaxlab.models.hf import base_model

        return base_model.fingerprint_weights(self.locate()) if self.path else ""

    def locate(self) -> str:
        """Returns `OWNER/NAME@COMMIT` for a Hub model, or else the absolute path."""
        from jaxlab.data import hub

        assert self.path is not None
        revision = self.revision if hub.is_hub_name(self.path) else None  # or a step
        return hub.resolve(self.path, revision).spec

    def fit_vocab(self, model: GPT, tokenizer_vocab: int, requested: int | None) -> GPT:
        """Grows the checkpoint's vocabulary, if the tokenizer has more tokens."""
        from jaxlab.models.hf import base_model

        return base_model.fit_vocab(model, tokenizer_vocab, requested)

    def find_untrained_tokens(self, ids: list[int]) -> list[int]:
        """Returns those of the tokens that the checkpoint has not learned."""
        from jaxlab.models.hf import token_rows

        return token_rows.find_untrained_tokens(self.locate(), ids)

    def split_adapter(self) -> "Init":
        """Moves a peft adapter from `path` to `adapter`, and puts its base there."""
        from jaxlab.data import hub
        from jaxlab.models.hf import peft_import

        source = hub.resolve(self.path or "", self.revision)
        if not peft_import.is_adapter(source):
            return self
        return Init(*peft_import.find_base(source.spec), source.spec)

    def load_adapter(self, model: GPT) -> dict[str, Any]:
        """Returns the changes of the peft adapter; see `peft_import.load_adapter`."""
        from jaxlab.models.hf import peft_import

        return peft_import.load_adapter(self.adapter or "", model, self.locate())

    def read_stop_ids(self, out: str) -> list[int]:
        """Returns the stop tokens of the base model of the run in the folder `out`."""
        if self.path is None:
            return []
        from jaxlab.models.hf import base_model

        return base_model.read_base(out, self.path, out).stop_ids

    def save_record(self, out: storage.AnyPath) -> None:
        """Stores in a run folder what an export needs to know of the base model."""
        from jaxlab.models.hf import base_model

        if self.path is not None:
            record = json.dumps(base_model.describe_base(self.locate()), indent=1)
            storage.write_text(out / base_model.RECORD, record + "\n")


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
    seq_len: int = 256
    """sequence length, in tokens"""
    grad_accum_steps: int = auto_field(1)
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
    frozen_dtype: Literal["auto", "float32", "bfloat16", "int8"] = "auto"
    """storage dtype of frozen weights; auto: the compute dtype; int8: quantizes the
    layers' matrices to a quarter of float32's memory"""
    trainable_tokens: tuple[int, ...] | None = field(default=None, kw_only=True)
    """token ids whose rows of a frozen embedding and output head are trained; None: the
    corpus's special tokens that the base model has not learned; empty: none"""
    lora: LoRA = field(default_factory=LoRA)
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
    model_overrides: tuple[str, ...] = field(default=(), kw_only=True)
    """with init.path: fields of model that keep this config's value, such as
    rope_theta; each --model flag adds its field"""
    recipe: Literal[1, 2] = field(default=2, kw_only=True)
    """1: the EMA has no warmup, Muon also takes the embedding and the head, and experts
    are not balanced; set when such runs of jaxlab 0.6 and earlier resume"""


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
            run = _anchor_paths(_infer_order(run, stored, path.parent), path.parent)
        return run, None
    module = _execute_file(path)
    if not hasattr(module, "config"):
        raise ConfigError(f"{path} has no function config() that returns a Run")
    return module.config(), module


def _infer_order(run: Run, stored: dict[str, Any], folder: storage.AnyPath) -> Run:
    """Gives a run that jaxlab 0.7 or earlier has started `data.order_version` 1.

    A config that a user or `describe` wrote also lacks the field, but has no run.
    """
    if "order_version" in stored.get("data", {}) or not isinstance(run.data, Data):
        return run
    if not (folder / "versions.json").is_file():
        return run
    return dataclasses.replace(run, data=dataclasses.replace(run.data, order_version=1))


def _anchor_paths(run: Run, folder: storage.AnyPath) -> Run:
    """Makes a saved run's relative paths absolute, if it was started elsewhere.

    If its folder has moved since, only paths that lead nowhere from here are changed.
    """
    try:
        origin = json.loads((folder / "versions.json").read_text())["directory"]
        if os.path.samefile(origin, "."):
            return run
    except (OSError, ValueError, KeyError, TypeError):  # not recorded, or gone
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
    # Imported here, since a program that only builds its config needs no parser.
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
    version = corpus_version(data.corpus) if isinstance(data, Data) else None
    return {"config": omit_later_defaults(to_json(run)), "data": version}


# ----------------------------------------------------------------- checks


def resolve_model(model: ModelConfig, tokenizer_vocab: int) -> ModelConfig:
    """Fills in tokenizer-dependent fields; raises ConfigError on incompatible sizes."""
    if implements(model, SupportsResolve):
        return model.resolved(tokenizer_vocab)
    return model


def check_counts(run: Run) -> None:
    """Raises ConfigError for a count below 1, with which no program can be built."""
    for name in ("steps", "batch_size", "seq_len", "grad_accum_steps", "log_every"):
        if getattr(run, name) < 1:
            raise ConfigError(f"{name} is {getattr(run, name)}, and must be at least 1")


def validate(run: Run, mesh: MeshShape) -> None:
    """Raises ConfigError on out-of-range or incompatible fields of a resolved run."""
    check_counts(run)
    if run.ema is not None and not 0 < run.ema < 1:
        raise ConfigError(f"ema is {run.ema}, and must be between 0 and 1")
    for name in ("z_loss", "balance_loss"):
        if not (getattr(run, name) or 0) >= 0:
            raise ConfigError(f"{name} is {getattr(run, name)}, and must be at least 0")
    if run.checkpoint.keep_last < 1:
        raise ConfigError(
            f"checkpoint.keep_last is {run.checkpoint.keep_last}, and "
            "must be at least 1, or there is nothing to resume from"
        )
    if not 0 <= run.checkpoint.snapshot_seconds < float("inf"):
        raise ConfigError(
            f"checkpoint.snapshot_seconds is {run.checkpoint.snapshot_seconds}, and "
            "must be 0 (none) or a number of seconds"
        )
    if run.health.sdc_check_every < 0:
        raise ConfigError(
            f"health.sdc_check_every is {run.health.sdc_check_every}, and must be a "
            "number of steps, or 0 (never)"
        )
    check_strategy(run)
    if run.parallel.microbatches < 0:
        raise ConfigError(
            f"parallel.microbatches is {run.parallel.microbatches}, and must be at "
            "least 1, or 0 (four for each stage)"
        )
    routing = run.optimizer.routing if isinstance(run.optimizer, NoLoCo) else "fixed"
    if routing != "fixed" and mesh.stage == 1:
        raise ConfigError(
            f"optimizer.routing {routing} is between the stages of a pipeline, and "
            "mesh.stage is 1: set --mesh.stage 2, or --optimizer.routing fixed"
        )
    check_batch_size(run, mesh)
    if implements(run.model, SupportsMeshCheck):
        run.model.check(mesh)
    mode = run.parallel.overlap
    if run.parallel.is_manual and run.seq_len % mesh.tensor:
        raise ConfigError(
            f"seq_len {run.seq_len} is not a multiple of mesh.tensor {mesh.tensor}, "
            f"but parallel.overlap {mode} shards the sequence dimension; change either "
            "value, or pass --parallel.overlap off"
        )


def check_strategy(run: Run) -> None:
    """Raises ConfigError if more than one setting averages replicas of the model."""
    name = type(run.optimizer).__name__
    inner = get_inner(run.optimizer)
    if run.island and implements(run.optimizer, SupportsReplicas):
        raise ConfigError(
            f"island and optimizer {name} both average replicas of the model; pass "
            "--optimizer adamw (or another single-replica optimizer), or --no-island"
        )
    if inner is not run.optimizer and implements(inner, SupportsReplicas):
        raise ConfigError(
            f"optimizer {name} and optimizer.inner {type(inner).__name__} both average "
            "replicas of the model; pass --optimizer.inner adamw or muon"
        )


def check_epochs(run: Run) -> None:
    """Raises ConfigError unless `epochs` is unset or a positive number."""
    if run.epochs is not None and not 0 < run.epochs < float("inf"):
        raise ConfigError(f"epochs is {run.epochs}, and must be a positive number")


def check_batch_size(run: Run, mesh: MeshShape) -> None:
    """Raises ConfigError unless the batch can be sharded over a resolved mesh."""
    shards = mesh.replica * mesh.data * mesh.fsdp
    micro_batch = run.batch_size // run.grad_accum_steps
    check_multiple(
        run.batch_size, "batch_size", run.grad_accum_steps, "grad_accum_steps"
    )
    check_multiple(
        micro_batch,
        "batch_size / grad_accum_steps",
        shards,
        "mesh.replica x data x fsdp",
    )
