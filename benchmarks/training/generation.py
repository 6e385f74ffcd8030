"""Compares decoding speed with transformers and llama.cpp on a Llama checkpoint.

python -m benchmarks.training.generation path/to/SmolLM2-135M > generation.json

Each implementation decodes the same prompt greedily in float32, at each batch size, in
its own process. Rounds are interleaved so that noise affects all alike, and the outputs
must agree. `first_token_seconds` is the time to first token of `jaxlab generate`, with
a cold and a warm compilation cache.
"""

import contextlib
import dataclasses
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated, Any

import tyro

from benchmarks.common.machine import median_and_range
from benchmarks.common.report import print_report
from jaxlab.cli import run_main
from jaxlab.errors import UserError
from jaxlab.system.flags import parse_options


@dataclasses.dataclass(frozen=True)
class Options:
    """Prints tokens per second and time to first token, as JSON."""

    folder: Annotated[
        Path | None, tyro.conf.Positional, tyro.conf.arg(metavar="FOLDER")
    ] = None
    """a Hugging Face checkpoint; none: random weights of SmolLM2-135M's size"""
    prompt: str = "The capital of France is"
    """the prompt"""
    tokens: int = 64
    """number of tokens to generate"""
    rows: tuple[int, ...] = (1, 16)
    """batch sizes"""
    rounds: int = 3
    """interleaved rounds; medians and extremes are reported"""


def jaxlab_arm(options: Options) -> Callable[[int], list[int]]:
    """Returns a function from a batch size to the first sequence's tokens."""
    import jax

    from jaxlab._compat import use_compilation_cache
    from jaxlab.models import generate, hf

    assert options.folder
    use_compilation_cache()
    model, params = hf.load_params(options.folder)
    prompt = hf.encode_prompt(options.folder, options.prompt)

    def decode(rows: int) -> list[int]:
        generated = generate.generate_tokens(
            model,
            params,
            [prompt] * rows,
            tokens=options.tokens,
            key=jax.random.key(0),
            temperature=0,
        )
        return [int(token_b[0]) for token_b in generated]

    return decode


def transformers_arm(options: Options) -> Callable[[int], list[int]]:
    """Like `jaxlab_arm`, with `transformers` as its documentation uses it."""
    import torch
    from transformers import AutoModelForCausalLM

    from jaxlab.models import hf

    assert options.folder
    model: Any = AutoModelForCausalLM.from_pretrained(
        options.folder, dtype=torch.float32
    )
    prompt = hf.encode_prompt(options.folder, options.prompt)
    model.generation_config.eos_token_id = None  # always generate all tokens

    def decode(rows: int) -> list[int]:
        generated = model.generate(
            torch.tensor([prompt] * rows),
            attention_mask=torch.ones((rows, len(prompt)), dtype=torch.long),
            max_new_tokens=options.tokens,
            do_sample=False,
        )
        return generated[0, len(prompt) :].tolist()

    return decode


def llama_cpp_arm(options: Options) -> Callable[[int], list[int]]:
    """Like `jaxlab_arm`, with llama.cpp's server called in process."""
    from benchmarks.training.support import llama_cpp
    from jaxlab.models import hf

    assert options.folder
    prompt = hf.encode_prompt(options.folder, options.prompt)
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "model.gguf"
        llama_cpp.write_gguf(options.folder, path)
        return llama_cpp.make_decoder(path, prompt, options.tokens, max(options.rows))


ARMS = {
    "jaxlab": jaxlab_arm,
    "transformers": transformers_arm,
    "llama.cpp": llama_cpp_arm,
}


def run_worker(name: str, options: Options) -> None:
    """Serves requests: a batch size on each line of stdin, JSON on stdout."""
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # keep library output out of the replies
    decode = ARMS[name](options)
    for line in sys.stdin:
        begin = time.perf_counter()
        tokens = decode(int(line))
        seconds = time.perf_counter() - begin
        print(json.dumps({"seconds": seconds, "tokens": tokens}), file=replies)


@contextlib.contextmanager
def start_worker(name: str, arguments: list[str]) -> Iterator[Callable[[int], dict]]:
    """Starts a worker; yields a function from a batch size to its reply."""
    process = subprocess.Popen(
        [sys.executable, "-m", "benchmarks.training.generation", *arguments],
        env={**os.environ, "GENERATION_ARM": name},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdin and process.stdout
    requests, replies = process.stdin, process.stdout

    def request(rows: int) -> dict:
        print(rows, file=requests, flush=True)
        reply = replies.readline()
        if not reply:
            raise UserError(f"the worker {name} exited with code {process.wait()}")
        return json.loads(reply)

    try:
        yield request
    finally:
        requests.close()
        process.wait()


def first_token_seconds(options: Options, cache: str) -> float:
    """Returns the time from launching the command to its first generated text."""
    command = [sys.executable, "-m", "jaxlab", "generate", str(options.folder)]
    begin = time.perf_counter()
    process = subprocess.Popen(
        [*command, "--prompt", options.prompt],
        env={**os.environ, "JAXLAB_CACHE": cache},
        stdout=subprocess.PIPE,
        bufsize=0,
    )
    assert process.stdout
    for _ in range(len(options.prompt.encode()) + 1):
        if not process.stdout.read(1):
            raise UserError(f"jaxlab generate exited with code {process.wait()}")
    seconds = time.perf_counter() - begin
    process.terminate()
    process.wait()
    return seconds


def measure(options: Options, arguments: list[str]) -> dict[str, Any]:
    """Measures all implementations in interleaved rounds."""
    seconds: dict[str, dict[int, list[float]]] = {
        name: {rows: [] for rows in options.rows} for name in ARMS
    }
    with contextlib.ExitStack() as stack:
        workers = {
            name: stack.enter_context(start_worker(name, arguments)) for name in ARMS
        }
        for rows in options.rows:
            texts = [
                request(rows)["tokens"] for request in workers.values()
            ]  # compiles, too
            if any(text != texts[0] for text in texts):
                raise UserError(f"the texts differ: {texts}")
        for _ in range(options.rounds):
            for rows in options.rows:
                for name, request in workers.items():
                    seconds[name][rows].append(request(rows)["seconds"])
    with tempfile.TemporaryDirectory() as cache:
        starts = [first_token_seconds(options, cache) for _ in range(4)]
    return {
        "options": dataclasses.asdict(options) | {"folder": str(options.folder)},
        "tokens_per_second": {
            name: {
                rows: median_and_range([rows * options.tokens / x for x in times])
                for rows, times in by_rows.items()
            }
            for name, by_rows in seconds.items()
        },
        "first_token_seconds": {
            "nothing_cached": starts[0],
            "warm": median_and_range(starts[1:]),
        },
    }


def main(arguments: list[str]) -> None:
    """Measures and prints JSON."""
    program = "python -m benchmarks.training.generation"
    options = parse_options(Options, arguments, program)
    if name := os.environ.get("GENERATION_ARM"):
        run_worker(name, options)
        return
    with tempfile.TemporaryDirectory() as folder:
        if options.folder is None:
            path = random_model(Path(folder) / "random")
            options = dataclasses.replace(options, folder=path)
            arguments = [str(path), *arguments]
        print_report(measure(options, arguments), "torch", "transformers", "xllamacpp")


def random_model(folder: Path) -> Path:
    """Saves a randomly initialized checkpoint of SmolLM2-135M's size."""
    import jax

    from jaxlab import config
    from jaxlab.data.tokenizer import byte_tokenizer
    from jaxlab.models import gpt, hf

    shape = config.GPT(layers=30, width=576, heads=9, kv_heads=3, mlp=1536, vocab=49152)
    model = shape.resolved(49152)
    params = jax.jit(lambda key: gpt.init_params(model, key))(jax.random.key(0))
    hf.save(folder, model, params, byte_tokenizer())
    return folder


if __name__ == "__main__":
    run_main(main)
