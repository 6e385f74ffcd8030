"""The rival of jaxlab's train step: the same model in tuned PyTorch.

The blocks and the loss are compiled. It has bfloat16 autocast and a bfloat16 residual
stream, fused projections, cuDNN's attention, fused AdamW and clipping. It recomputes
nothing, and takes the largest micro-batch that fits, up to `MAX_MICRO_BATCH_TOKENS`. It
does less than jaxlab's step: it has no z-loss, and no metrics but the loss.
"""

import dataclasses
import gc
import math
import time

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from benchmarks.device.support import torch_model, workloads
from benchmarks.training.support.torch_gpt import DEVICE, synchronize
from jaxlab import config

MAX_MICRO_BATCH_TOKENS = 65_536
MEMORY_FRACTION = 0.75
"""The fraction of the GPU that `estimate_bytes` may reach, as in jaxlab's fit."""
ATTENTION_BACKENDS = [
    SDPBackend.CUDNN_ATTENTION,
    SDPBackend.FLASH_ATTENTION,
    SDPBackend.MATH,
]


def estimate_bytes(run: config.Run, micro_batch_size: int) -> int:
    """Returns a generous estimate of a step's peak memory."""
    c = run.model
    kv_width = c.kv_heads * c.head_dim
    layer_weights = c.width * (2 * c.width + 2 * kv_width + 3 * c.mlp)
    weights = c.layers * layer_weights + 2 * c.vocab * c.width
    # Weights, gradients and two moments in float32, and a bfloat16 copy.
    state = 18 * weights
    layer_activations = 2 * (8 * c.width + 3 * kv_width + 3 * c.mlp)
    per_token = c.layers * layer_activations + 8 * c.vocab
    return state + per_token * micro_batch_size * run.seq_len


def choose_micro_batch_size(run: config.Run, limit: float) -> int:
    """Halves the global batch until it fits into `limit` bytes."""
    size = run.batch_size
    while size > 1 and size * run.seq_len > MAX_MICRO_BATCH_TOKENS:
        size //= 2
    while size > 1 and estimate_bytes(run, size) > limit:
        size //= 2
    return size


def read_memory() -> tuple[float, float]:
    """Returns the GPU's free and total bytes; a CPU has no limit."""
    return torch.cuda.mem_get_info() if DEVICE.type == "cuda" else (math.inf, math.inf)


class TorchStep:
    """The compiled step of a config, which takes no device memory until `warm_up`."""

    def __init__(self, name: str, tiny: bool, platform: str) -> None:
        if platform == "gpu" and DEVICE.type != "cuda":
            raise RuntimeError(f"torch {torch.__version__} has no access to the GPU")
        run = workloads.make_run(name, tiny)
        size = choose_micro_batch_size(run, MEMORY_FRACTION * read_memory()[1])
        shape = run.batch_size // size, size, run.seq_len + 1
        self._run = run
        self._is_compiled = not tiny
        self._tokens = torch.randint(run.model.vocab, shape, device=DEVICE)
        self._bytes = estimate_bytes(run, size)
        self._compile()
        with torch.device("meta"):
            weights = torch_model.GPT(run.model, run.seq_len).parameters()
        self.description = {
            "parameters": sum(x.numel() for x in weights),
            "tokens_per_step": run.batch_size * run.seq_len,
            "micro_batch_size": size,
        }

    def _compile(self) -> None:
        """Runs a model of two blocks, whose code then serves any number of them."""
        self._accumulate(self._build_model(layers=2), self._tokens[0])
        synchronize()
        gc.collect()
        torch.cuda.empty_cache()

    def _build_model(self, layers: int) -> torch_model.GPT:
        sizes = dataclasses.replace(self._run.model, layers=layers, dtype="bfloat16")
        with DEVICE:
            model = torch_model.GPT(sizes, self._run.seq_len)
        if self._is_compiled:
            for module in *model.blocks, model.head:
                module.compile(dynamic=False, fullgraph=True)
        return model

    def _accumulate(self, model: torch_model.GPT, tokens: torch.Tensor) -> torch.Tensor:
        """Adds a micro-batch's gradient; returns its share of the step's loss."""
        with (
            sdpa_kernel(ATTENTION_BACKENDS, set_priority=True),
            torch.autocast(DEVICE.type, torch.bfloat16),
        ):
            loss = model(tokens[:, :-1], tokens[:, 1:]) / len(self._tokens)
        loss.backward()
        return loss.detach()

    def _step(self) -> float:
        loss = sum(self._accumulate(self._model, micro) for micro in self._tokens)
        clip = self._run.optimizer.clip
        torch.nn.utils.clip_grad_norm_(self._model.parameters(), clip)
        self._optimizer.step()
        self._optimizer.zero_grad()
        synchronize()
        return float(loss)

    def has_room(self) -> bool:
        """Returns whether the step fits beside the memory that others now hold."""
        return self._bytes < 0.9 * read_memory()[0]

    def warm_up(self) -> float:
        """Creates the state, and returns the loss of the first step."""
        adamw = self._run.optimizer
        self._model = self._build_model(self._run.model.layers)
        self._optimizer = torch.optim.AdamW(
            self._model.parameters(),
            lr=adamw.lr / adamw.warmup,  # as in the schedule's first step
            betas=(adamw.b1, adamw.b2),
            weight_decay=adamw.weight_decay,
            fused=True,
        )
        return self._step()

    def time_round(self) -> float:
        """Returns the seconds of one step."""
        begin = time.perf_counter()
        self._step()
        return time.perf_counter() - begin
