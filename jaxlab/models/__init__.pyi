from .flops import train_flops_per_token
from .generate import compile_generation, generate_tokens
from .gpt import GPT, init_params, param_axis_names, param_shapes
from .gpt_sizes import GPTSizes
from .kv_cache import KVCache, empty_cache

__all__ = [
    "GPT",
    "GPTSizes",
    "KVCache",
    "compile_generation",
    "empty_cache",
    "generate_tokens",
    "init_params",
    "param_axis_names",
    "param_shapes",
    "train_flops_per_token",
]
