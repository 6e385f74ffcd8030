"""The optimizer configs, and the interface that a user's own must implement.

Configs are parsed without JAX, so it is imported only where an optimizer is built.
"""

from __future__ import annotations

import inspect
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Protocol, cast, runtime_checkable

from jaxlab.errors import ConfigError, suggest_name
from jaxlab.system import releases
from jaxlab.system.auto import AutoFields

if TYPE_CHECKING:
    import numpy as np
    import optax
    from jax.sharding import Mesh

    from jaxlab.strategies.base import Strategy


@runtime_checkable
class OptimizerConfig(Protocol):
    """A frozen dataclass that builds an optimizer; the type of `Run.optimizer`."""

    def build(self, steps: int, /) -> optax.GradientTransformation:
        """Returns the optimizer for a run of this many steps."""
        ...


@runtime_checkable
class SupportsSchedule(Protocol):
    """An optimizer config whose learning rate can be logged."""

    def learning_rate(self, steps: int, /) -> optax.Schedule:
        """Returns the learning rate schedule for a run of this many steps."""
        ...


@runtime_checkable
class HasLearningRate(Protocol):
    """An optimizer config with a peak learning rate."""

    lr: float


@runtime_checkable
class SupportsReplicas(Protocol):
    """An optimizer or island config whose replicas train independently."""

    def replicas(
        self,
        tx: optax.GradientTransformation,
        mesh: Mesh,
        seed: int,
        saved: int | None,
        /,
    ) -> Strategy:
        """Returns the strategy around the inner optimizer `tx`.

        `saved` is the number of replicas in a state to restore; None: the mesh's.
        """
        ...


@dataclass(frozen=True)
class AdamW(AutoFields):
    """AdamW with gradient clipping, and a learning rate that warms up and decays."""

    lr: float = 1e-3
    """peak learning rate"""
    b1: float = 0.9
    """Adam's beta1: decay rate of the first moment"""
    b2: float = 0.95
    """Adam's beta2: decay rate of the second moment"""
    eps: float = 1e-8
    """Adam's epsilon, added to the denominator"""
    weight_decay: float = 0.1
    """decoupled weight decay; not applied to norms and biases"""
    clip: float | None = 1.0
    """clip gradients to this global norm; 0 or None: no clipping"""
    schedule: Literal["cosine", "wsd", "constant"] = "cosine"
    """learning rate schedule after warmup: cosine decay, wsd (warmup-stable-decay, with
    a linear decay) or constant"""
    warmup: int = 50
    """learning rate warmup steps"""
    decay_fraction: float = 0.2
    """with wsd: fraction of the steps in which the learning rate decays"""
    end_factor: float = 0.1
    """with cosine and wsd: final learning rate, as a fraction of the peak"""
    warmup_from_zero: bool = False
    """use a learning rate of 0 in the first warmup step; set when runs of jaxlab 0.1
    resume"""

    def learning_rate(self, steps: int) -> optax.Schedule:
        """Returns the learning rate schedule for a run of this many steps."""
        from jaxlab import optim

        return optim.learning_rate(
            self.lr,
            steps,
            schedule=self.schedule,
            warmup=self.warmup,
            decay_fraction=self.decay_fraction,
            end_factor=self.end_factor,
            from_zero=self.warmup_from_zero,
        )

    def build(self, steps: int) -> optax.GradientTransformation:
        """Returns the optimizer for a run of this many steps."""
        from jaxlab import optim

        _check_ranges(self)
        return optim.adamw(
            self.learning_rate(steps),
            b1=self.b1,
            b2=self.b2,
            eps=self.eps,
            weight_decay=self.weight_decay,
            clip=self.clip,
        )


@dataclass(frozen=True)
class NoLoCo:
    """NoLoCo: replicas train independently, and periodically average in small groups.

    `mesh.replica` is the number of replicas.
    """

    inner: OptimizerConfig = field(default_factory=AdamW)
    """inner optimizer of each replica: --optimizer.inner adamw, muon or a name in
    optax; in a Python config also a dataclass of your own"""
    inner_steps: int = 50
    """inner steps between two exchanges (H)"""
    outer_lr: float = 0.7
    """outer learning rate; 1: move fully to the group's mean update"""
    momentum: float = 0.5
    """outer momentum"""
    gamma: float | None = None
    """gossip strength, which pulls the replicas' weights together; None: outer_lr"""
    nesterov: bool = False
    """use Nesterov momentum in the outer step"""
    pairing: Literal["round_robin", "random", "all", "planned"] = "round_robin"
    """choice of partners: each other replica in turn (round_robin), a random one
    (random), those that avoid slow links, as measured when the run first starts
    (planned), or an all-reduce over all, which is DiLoCo (all)"""
    group_size: int = 2
    """replicas that average together in an exchange: 2, 4, 8, ..."""
    exchange: Literal["fused", "pair"] = "fused"
    """payload per weight: one value (fused), or two as in the NoLoCo paper (pair); the
    result is the same"""
    comm_dtype: Literal["float32", "bfloat16", "int8"] = "float32"
    """communication dtype of the exchange"""
    error_feedback: bool = False
    """add the bfloat16 or int8 quantization error to the next exchange"""
    exchange_inner: tuple[str, ...] = ()
    """fields of the inner optimizer state to average as well, such as `mu nu`, Adam's
    moments"""
    routing: Literal["fixed", "round", "step"] = "fixed"
    """with mesh.stage, where a pipeline stage sends its activations: to its own replica
    (fixed), to the next exchange's partner (round), or to a new partner every step
    (step)"""
    correct_drift: bool = field(default=False, kw_only=True)
    """correct each replica's gradient for its lasting difference from the others', if
    they have different data; sends a tenth of a bit more per parameter and step"""

    def learning_rate(self, steps: int) -> optax.Schedule:
        """Returns the inner optimizer's schedule, if it has one."""
        return cast(SupportsSchedule, self.inner).learning_rate(steps)

    def build(self, steps: int) -> optax.GradientTransformation:
        """Returns the inner optimizer for a run of this many steps."""
        return self.inner.build(steps)

    def replicas(
        self,
        tx: optax.GradientTransformation,
        mesh: Mesh,
        seed: int,
        saved: int | None = None,
        table: np.ndarray | None = None,
    ) -> Strategy:
        """Returns the local SGD strategy; `seed` and a `table` determine the pairs."""
        from jaxlab.strategies.local_sgd import AXIS, make_local_sgd

        if self.pairing == "planned" and self.group_size != 2:
            raise ConfigError(
                "optimizer.pairing planned plans pairs, but optimizer.group_size is "
                f"{self.group_size}; set it to 2, or choose another pairing"
            )
        outer = self.outer(saved or mesh.shape[AXIS], seed)
        if table is not None:
            outer["pairing"] = table
        return make_local_sgd(tx, mesh, outer, self.routing, self.correct_drift)

    def outer(self, replicas: int, seed: int) -> dict[str, Any]:
        """Returns the arguments of `optim.noloco` and `optim.outer_step`."""
        # Until links are measured, or where nothing is exchanged, as in evaluation.
        pairing = "round_robin" if self.pairing == "planned" else self.pairing
        return {
            "axis_size": replicas,
            "inner_steps": self.inner_steps,
            "outer_lr": self.outer_lr,
            "momentum": self.momentum,
            "gamma": self.gamma,
            "nesterov": self.nesterov,
            "pairing": pairing,
            "group_size": self.group_size,
            "seed": seed,
            "exchange": self.exchange,
            "wire_dtype": None if self.comm_dtype == "float32" else self.comm_dtype,
            "error_feedback": self.error_feedback,
            "exchange_inner": self.exchange_inner,
        }


@dataclass(frozen=True)
class Gossip:
    """Compressed gossip: replicas average in pairs, at a few bits per parameter.

    `mesh.replica` is the number of replicas.
    """

    inner: OptimizerConfig = field(default_factory=partial(AdamW, b1=0.0))
    """inner optimizer of each replica, as for NoLoCo"""
    bits: Literal[1, 2, 4, 8] = 2
    """bits per parameter that a replica sends in an exchange"""
    momentum: float | None = None
    """decay of the moving average through which updates reach the weights; if it and
    direct are None, both are chosen to suit the inner optimizer, inner_steps and the
    number of replicas"""
    direct: float | None = None
    """fraction of an update that bypasses that average; above 1, it makes up for the
    inner optimizer's momentum"""
    overlap: bool = True
    """send while the gradient is computed; otherwise, and with inner_steps above 1,
    each exchange waits for the step's update, and learns a little more"""
    fan_out: bool | None = None
    """send a fragment of each message to each neighbor, instead of all of it to one;
    None: on accelerators, which need that to overlap"""
    inner_steps: int = 1
    """local steps for each exchange (H), which divide the traffic"""
    correct_drift: bool = field(default=False, kw_only=True)
    """correct each replica's gradient as for NoLoCo, which steer makes unnecessary;
    sends a tenth of a bit more per parameter and step"""
    steer: bool = field(default=True, kw_only=True)
    """correct for the replicas' own data, and take steps as long as data parallelism's;
    a run of jaxlab 0.9 or earlier resumes without"""

    def learning_rate(self, steps: int) -> optax.Schedule:
        """Returns the inner optimizer's schedule, if it has one."""
        return cast(SupportsSchedule, self.inner).learning_rate(steps)

    def build(self, steps: int) -> optax.GradientTransformation:
        """Returns the inner optimizer for a run of this many steps."""
        return self.inner.build(steps)

    def replicas(
        self,
        tx: optax.GradientTransformation,
        mesh: Mesh,
        seed: int,
        saved: int | None = None,
        release: str = releases.CURRENT,
    ) -> Strategy:
        """Returns the gossip strategy, whose neighbors do not depend on `seed`.

        `momentum`, `direct` and `steer` follow the `release` that began the run.
        """
        from jaxlab.strategies import first_moment
        from jaxlab.strategies.gossip import make_gossip

        is_plain = type(self.inner) is AdamW and self.inner.b1 == 0
        if is_plain:
            # The first moment then equals the gradient, so it need not be stored.
            tx = first_moment.omit(tx)
        names = "bits", "inner_steps", "momentum", "direct", "overlap", "fan_out"
        options = {name: getattr(self, name) for name in names}
        options["axis_size"] = saved or mesh.shape["replica"]
        options["release"] = release
        return make_gossip(
            tx,
            mesh,
            options,
            is_plain=is_plain,
            steer=self.steer and not releases.is_before(release, "0.10"),
            corrects_drift=self.correct_drift,
        )


OuterOptimizer = NoLoCo | Gossip
"""The built-in configs that wrap each replica's `inner` optimizer."""


@dataclass(frozen=True)
class Optax(AutoFields):
    """Any optax optimizer, with gradient clipping and a learning rate schedule."""

    name: str = "adamw"
    """name of the optimizer in optax, such as adafactor, lion or contrib.muon"""
    options: dict[str, float | int | bool | str | None] = field(default_factory=dict)
    """keyword arguments of the optimizer, other than the learning rate; KEY VALUE pairs
    on the command line are added to those of the config"""
    lr: float = 1e-3
    """peak learning rate"""
    clip: float | None = 1.0
    """clip gradients to this global norm; 0 or None: no clipping"""
    schedule: Literal["cosine", "wsd", "constant"] = "cosine"
    """learning rate schedule after warmup: cosine decay, wsd (warmup-stable-decay, with
    a linear decay) or constant"""
    warmup: int = 50
    """learning rate warmup steps"""
    decay_fraction: float = 0.2
    """with wsd: fraction of the steps in which the learning rate decays"""
    end_factor: float = 0.1
    """with cosine and wsd: final learning rate, as a fraction of the peak"""
    # Not in the repr, which behavior cloning hashes.
    muon_per_layer: bool = field(default=True, repr=False)
    """with contrib.muon and model.scan: orthogonalize each layer's matrices; turned off
    when runs of jaxlab 0.2 resume, which trained them with Adam"""

    def learning_rate(self, steps: int) -> optax.Schedule:
        """Returns the learning rate schedule for a run of this many steps."""
        schedule = {name: getattr(self, name) for name in SCHEDULE_FIELDS}
        return AdamW(lr=self.lr, **schedule).learning_rate(steps)

    def build(self, steps: int, **options: Any) -> optax.GradientTransformation:
        """Returns the optimizer; raises ConfigError for an unknown name or option.

        `options` are further keyword arguments, which need not be JSON values.
        """
        import optax

        from jaxlab.optim.adamw import with_clipping

        _check_ranges(self)
        if message := explain_old_optax(self):
            raise ConfigError(message)
        factory = self._find_factory()
        options = self.options | options
        try:
            tx: Any = factory(learning_rate=self.learning_rate(steps), **options)
        except TypeError as error:
            raise ConfigError(
                f"optimizer.options: {error}, in optax {optax.__version__}; correct "
                "the option, or upgrade optax if a later release has it"
            ) from error
        return with_clipping(tx, self.clip)

    def check_options(self) -> None:
        """Raises ConfigError if an option is text where optax has a number or bool."""
        for name, value in self.options.items():
            if isinstance(value, str):
                parameter = inspect.signature(self._find_factory()).parameters.get(name)
                if parameter and isinstance(parameter.default, int | float):
                    raise ConfigError(
                        f"optimizer.options {name} is {value!r}, and must be a value "
                        f"like {parameter.default}"
                    )

    def _find_factory(self) -> Any:
        import optax

        factory = optax
        for part in self.name.split("."):
            factory = getattr(factory, part, None)
        if not callable(factory):
            names = [*dir(optax), *(f"contrib.{name}" for name in dir(optax.contrib))]
            hint = suggest_name(self.name, [*OPTIMIZER_NAMES, *names])
            raise ConfigError(f"optimizer.name: optax has no {self.name}{hint}")
        return factory


SCHEDULE_FIELDS = ("schedule", "warmup", "decay_fraction", "end_factor")
"""The fields that define a learning rate schedule."""
OPTIMIZER_NAMES = ("adamw", "muon", "gossip", "noloco", "diloco")
"""The names that `choose_optimizer` knows besides those of optax."""
MUON = "contrib.muon"
ADAMW_UPDATE_RMS = 0.2
"""Muon's updates are scaled to this, so AdamW's learning rate fits (arXiv 2502.16982).
"""
_MUON_OPTION_RELEASES = {"preconditioning": "0.2.8", "consistent_rms": "0.2.7"}
"""The optax release that added each option that jaxlab's presets set, newest first."""


def explain_old_optax(optimizer: Any) -> str | None:
    """Returns the message for a Muon config that needs a newer optax, or else None."""
    if not is_muon(optimizer):
        return None
    import optax

    parameters = inspect.signature(optax.contrib.muon).parameters
    for name, release in _MUON_OPTION_RELEASES.items():
        if name in optimizer.options and name not in parameters:
            return (
                f"this run's Muon optimizer needs optax {release} or newer, but "
                f"{optax.__version__} is installed; run pip install "
                f"'optax>={release}', or choose another optimizer"
            )
    return None


def find_momentum(optimizer: object) -> float | None:
    """Returns the decay rate of Adam's first moment; None for another optimizer."""
    if isinstance(optimizer, AdamW):
        return optimizer.b1
    if isinstance(optimizer, Optax) and optimizer.name in ("adam", "adamw"):
        is_plain = not optimizer.options.get("nesterov")
        return float(optimizer.options.get("b1", AdamW.b1) or 0) if is_plain else None
    return None


def get_inner(optimizer: Any) -> Any:
    """Returns the optimizer that takes a replica's steps: its `inner`, or itself."""
    return optimizer.inner if isinstance(optimizer, OuterOptimizer) else optimizer


def replace_inner(optimizer: Any, inner: Any) -> Any:
    """Returns the optimizer for which `get_inner` gives `inner`."""
    if isinstance(optimizer, OuterOptimizer):
        return replace(optimizer, inner=inner)
    return inner


def is_muon(optimizer: object) -> bool:
    """Returns whether a config is optax's Muon."""
    return type(optimizer) is Optax and optimizer.name == MUON


def choose_optimizer(current: Any, name: str) -> Any:
    """Returns the optimizer of `--optimizer NAME`, with the settings that carry over.

    gossip, noloco and diloco wrap the current optimizer. Other names replace it, and
    keep its learning rate, schedule and clipping; adamw and muon also keep its weight
    decay. Gossip has its own momentum, so AdamW's is turned off while it is wrapped.
    """
    name = name.lower()
    inner = get_inner(current)
    if name == "gossip":
        plain = replace(inner, b1=0.0) if isinstance(inner, AdamW) else inner
        return current if isinstance(current, Gossip) else Gossip(plain)
    if isinstance(current, Gossip) and isinstance(inner, AdamW):
        inner = replace(inner, b1=inner.b1 or AdamW.b1)
    if name in ("noloco", "diloco"):
        outer = current if isinstance(current, NoLoCo) else NoLoCo(inner)
        if (outer.pairing == "all") == (name == "diloco"):
            return outer
        if name == "diloco":
            # An all-reduce keeps the slow weights equal, so gamma has nothing to do.
            return replace(outer, pairing="all", gamma=0.0)
        return replace(outer, pairing="round_robin", gamma=None)
    target = MUON if name == "muon" else name
    shared: dict[str, Any] = {}
    decay: dict[str, Any] = {}
    if isinstance(inner, AdamW | Optax):
        if target == (inner.name if isinstance(inner, Optax) else "adamw"):
            return inner
        shared = {x: getattr(inner, x) for x in ("lr", "clip", *SCHEDULE_FIELDS)}
        options = inner.options if isinstance(inner, Optax) else vars(inner)
        decay = {k: v for k, v in options.items() if k == "weight_decay"}
    if name == "adamw":
        return AdamW(**shared | decay)
    if name == "muon":
        return Optax(MUON, {"consistent_rms": ADAMW_UPDATE_RMS, **decay}, **shared)
    return Optax(name, **shared)


def _check_ranges(optimizer: AdamW | Optax) -> None:
    """Raises ConfigError for a number with which an optimizer would not descend."""
    for name in ("lr", "clip", "eps", "weight_decay", "warmup", "end_factor"):
        value = getattr(optimizer, name, None)
        if value is not None and not value >= 0:
            raise ConfigError(f"optimizer.{name} is {value}, and must be at least 0")
    for name in ("b1", "b2"):
        if not 0 <= (value := getattr(optimizer, name, 0)) < 1:
            raise ConfigError(
                f"optimizer.{name} is {value}, and must be at least 0 and below 1"
            )
    if not 0 <= optimizer.decay_fraction <= 1:
        raise ConfigError(
            f"optimizer.decay_fraction is {optimizer.decay_fraction}, and must be "
            "between 0 and 1"
        )
