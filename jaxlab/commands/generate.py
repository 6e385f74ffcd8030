"""Generates text with a trained model and streams it to stdout.

jaxlab generate runs/gpt_tiny --prompt "def " --tokens 200
jaxlab generate path/to/llama --prompt "Once" --temperature 0
jaxlab generate HuggingFaceTB/SmolLM2-135M-Instruct --chat
jaxlab generate HuggingFaceTB/SmolVLM-256M-Instruct --image a.png --prompt "What is it?"
"""

import contextlib
import dataclasses
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Literal

import tyro

from jaxlab.system.flags import parse_options, program_name


@dataclasses.dataclass(frozen=True)
class Generation:
    """Generates a completion with a trained model and streams it to stdout."""

    folder: Annotated[str | Path, tyro.conf.Positional, tyro.conf.arg(metavar="FOLDER")]
    """a run or a Hugging Face checkpoint, as a folder or bucket URL, or a Hub name
    (OWNER/NAME or OWNER/NAME@REVISION)
    """
    prompt: str = ""
    """text to continue; empty: start a new document"""
    tokens: int = 200
    """maximum number of new tokens; generation also stops at EOS"""
    temperature: float = 0.8
    """sampling temperature; 1: the model's distribution; 0: greedy decoding"""
    top_k: int = 0
    """top-k sampling: keep the k most probable tokens; 0: all"""
    top_p: float = 0.95
    """nucleus sampling: keep the most probable tokens with this total probability"""
    seed: int = 0
    """sampling seed"""
    chat: bool = False
    """chat with an instruction-tuned model: it answers --prompt, or else each line of
    stdin until an empty one, as one conversation
    """
    code: str | None = None
    """Python file that defines the run's custom model or optimizer; it is executed"""
    image: tuple[Path, ...] = ()
    """image files for a vision-language model (SmolVLM, Qwen2.5-VL or Qwen3-VL from
    Hugging Face); implies --chat
    """
    base: str | None = None
    """the run's base model (--init.path), if it has moved"""
    tiles: bool = True
    """let SmolVLM split each image into up to 16 tiles, if its processor does; without
    them it is much faster, and sees less detail
    """
    step: int | Literal["best"] | None = None
    """the run's checkpoint: a step, or best for the lowest eval/loss; None: the latest
    """
    system: str | None = None
    """system prompt; implies --chat; None: the chat template's default"""


def main(arguments: list[str]) -> None:
    """Parses the command line and prints the prompt and its continuation."""
    options = vars(parse_options(Generation, arguments, program_name("generate")))
    folder = options.pop("folder")
    code = options.pop("code")
    from jaxlab._compat import use_compilation_cache
    from jaxlab.inference import generation

    use_compilation_cache()
    images, base, prompt = (options.pop(name) for name in ("image", "base", "prompt"))
    tiles = options.pop("tiles")
    step = options.pop("step")
    if images:
        generation.reject_run_options(folder, base, step)
        generator = generation.load_vlm_generator(folder, images, tiles)
    else:
        generator = generation.load_generator(folder, code, base, step)
    system = options.pop("system")
    if options.pop("chat") or images or system is not None:
        questions = [prompt] if prompt else _read_lines()
        for answer in generation.stream_chat(
            generator, questions, num_images=len(images), system=system, **options
        ):
            _print_stream(answer)
        return
    print(prompt, end="", flush=True)
    ids, space = generator.encode_prompt(prompt)
    _print_stream(generation.stream_completion(generator, ids, space, **options))


def _print_stream(pieces: Iterable[str]) -> None:
    for piece in pieces:
        print(piece, end="", flush=True)
    print()


def _read_lines() -> Iterator[str]:
    """Yields lines of stdin until an empty line or EOF."""
    prompt = "> " if sys.stdin.isatty() else ""
    with contextlib.suppress(EOFError):
        while line := input(prompt):
            yield line
