"""The interface between the trainer and a model: its config and its pure functions.

Configs import this module, so it does not import JAX.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import (
    TYPE_CHECKING,
    Any,
    NamedTuple,
    Protocol,
    TypeGuard,
    cast,
    runtime_checkable,
)

from jaxlab.errors import ConfigError
from jaxlab.parallel.mesh_config import MeshShape

if TYPE_CHECKING:
    import jax
    import optax

    from jaxlab.data import Tokens

Apply = Callable[..., Any]
"""`(weights, tokens int32[b, t]) -> logits float32[b, t, vocab]`. With
`data.isolate_documents` it also gets `segments`, int32[b, t], the document id of each
token; attention must not cross documents."""
DPO_BETA = 0.1
"""The default of the DPO paper (arXiv 2305.18290), and of TRL."""


class Layers(NamedTuple):
    """A model's `features` split in three, for pipeline parallelism."""

    stack: str
    """Key of the weights that holds all layers, stacked as [layer, ...]."""
    before: Callable[[optax.Params, jax.Array], Any]
    """`(weights, tokens)` to the first layer's input: [b, t, width], or a pytree of
    arrays [b, ...]."""
    layer: Callable[[optax.Params, Any, jax.Array | None, jax.Array], Any]
    """`(layer weights, input, segments, layer index)` to the layer's output."""
    after: Callable[[optax.Params, Any], tuple[Any, optax.Params]]
    """`(weights, last layer's output)` to the result of `features`."""


class Routing(NamedTuple):
    """Router statistics of each sequence, float32[b, layers, experts]."""

    load: Any
    """The fraction of the sequence's choices that went to an expert."""
    prob: Any
    """The mean probability that the router gave an expert."""


class Model(NamedTuple):
    """A language model as pure functions; only `init` and `apply` are required."""

    init: Callable[[jax.Array], Any]
    """Initializes the weights, a pytree of float32 arrays, from a random key."""
    apply: Apply
    logical_axes: Any = None
    """Logical axis names, such as ("embed", "mlp"): a tuple for each weight, in a tree
    like the weights. `parallel.RULES` maps them to mesh axes. None: all weights are
    replicated."""
    apply_manual: Callable[[int], Apply] | None = None
    """For `parallel.overlap`: takes the tensor-parallel degree and returns the
    per-device `apply`, with manual collectives (`jaxlab.parallel.collectives`)."""
    generate: Callable[..., Any] | None = None
    """Faster generation, for example with a KV cache. It takes the arguments of
    `sampling.generate` except `apply` and `length`."""
    flops: Callable[[int], float] | None = None
    """Training FLOPs per token by sequence length, for MFU; None: 6 per weight."""
    lazy: bool = False
    """Whether `apply` and `generate` call `astype` on each weight where they use it.
    They then receive quantized and LoRA leaves unexpanded."""
    features: Callable[..., tuple[Any, Any]] | None = None
    """With `logits`, enables the chunked loss. It takes the arguments of `apply` and
    returns the final hidden states, [b, t, width], and the output head's weights."""
    logits: Callable[[jax.Array, Any], jax.Array] | None = None
    """Computes the logits of any chunk of the sequence from the `features`."""
    shapes: Any = None
    """Shapes and dtypes of the weights, if that is faster than tracing `init`."""
    layers: Layers | None = None
    """For pipeline parallelism (`mesh.stage`), with `logical_axes` and `logits`."""
    vocab_major_logits: Callable[[jax.Array, Any], jax.Array] | None = None
    """`logits` as [vocab, b, t], for the chunked loss on CPU. If the head is stored as
    [vocab, width], that takes 0.6 of the time."""
    routed: Any = None
    """For a mixture of experts, the `Model` that is trained. Its `features` and its
    manual `apply` pair the hidden states and the logits with their `Routing`."""


@runtime_checkable
class ModelConfig(Protocol):
    """A frozen dataclass that builds a model; the type of `Run.model`."""

    def build(self, vocab: int, /) -> Model | tuple[Any, ...]:
        """Returns a `Model`, or just `(init, apply)`, for a vocabulary size."""
        ...


@runtime_checkable
class SupportsResolve(Protocol):
    """A model config with fields that depend on the tokenizer."""

    def resolved(self, vocab: int, /) -> ModelConfig:
        """Returns the config with those fields filled in."""
        ...


@runtime_checkable
class SupportsPretrained(Protocol):
    """A custom model's config that reads the checkpoint in `init.path`."""

    def load_weights(self, folder: str, /) -> Any:
        """Returns a tree like that of `init`, with arrays in the host's memory."""
        ...


@runtime_checkable
class SupportsMeshCheck(Protocol):
    """A model config that constrains the mesh."""

    def check(self, mesh: MeshShape, /) -> None:
        """Raises ConfigError if the model cannot be sharded over the mesh."""


def implements[P](config: object, protocol: type[P]) -> TypeGuard[P]:
    """Returns whether a config has all members of a protocol.

    Unlike `isinstance`, it sees members that a wrapper delegates.
    """
    names = {*vars(protocol), *inspect.get_annotations(protocol)}
    members = (name for name in names if not name.startswith("_"))
    return all(getattr(config, name, None) is not None for name in members)


def build_model(config: object, vocab: int) -> Model:
    """Builds a model, or raises ConfigError if `config` is not a model config."""
    name = type(config).__name__
    if not implements(config, ModelConfig):
        raise ConfigError(f"model {name} has no method build(vocab)")
    built = config.build(vocab)
    if not isinstance(built, tuple) or not all(callable(f) for f in built[:2]):
        raise ConfigError(
            f"{name}.build returns {type(built).__name__}, not "
            "the functions init, apply"
        )
    return Model(*cast(Any, built))


def compute_dtype(config: object) -> str:
    """Returns a model config's compute dtype, float32 by default."""
    dtype = getattr(config, "dtype", None)
    return "float32" if dtype is None else dtype


def takes_segments(apply: Apply) -> bool:
    """Returns whether `apply` accepts `segments`, the document ids of packed data."""
    parameters = inspect.signature(apply).parameters.values()
    return any(p.name == "segments" or p.kind is p.VAR_KEYWORD for p in parameters)


def check_segments(apply: Apply, name: str) -> None:
    """Raises ConfigError unless `apply` accepts `segments`."""
    if not takes_segments(apply):
        raise ConfigError(
            f"data.isolate_documents is on, and the apply of model {name} takes no "
            "`segments`"
        )


def document_end(run: Any, model: Model, tokens: Tokens) -> int | None:
    """Returns the token at which documents are isolated; None if they are not.

    Conversations are always isolated, if the model supports it.
    """
    is_chat = tokens.flags("train") is not None and takes_segments(model.apply)
    return tokens.tokenizer.eos if run.data.isolate_documents or is_chat else None


@dataclass(frozen=True)
class VariablesApply:
    """Adapts a `Model` to the Flax-style call of `core.step`."""

    model: Model

    def __call__(
        self,
        variables: Mapping[str, optax.Params],
        tokens_bt: jax.Array,
        *,
        segments_bt: Any = None,
        features: bool = False,
    ) -> Any:
        """Calls the model's `apply`, or its `features`."""
        function: Any = self.model.features if features else self.model.apply
        options = {} if segments_bt is None else {"segments": segments_bt}
        return function(variables["params"], tokens_bt, **options)
