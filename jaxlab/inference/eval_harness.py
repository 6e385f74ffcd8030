"""An adapter for EleutherAI's lm-evaluation-harness.

Contexts start with BOS as in training, even where the harness's own models omit it.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jaxlab.core.model import build_model
from jaxlab.core.sampling import get_generate_fn
from jaxlab.data.chat import Template, get_chat_template, list_stop_ids
from jaxlab.data.tokenizer import ChatText, bos_ids, stream_decoder
from jaxlab.errors import UserError, suggest_name
from jaxlab.models.generate import bucket_length
from jaxlab.system.logs import get_logger
from jaxlab.training.trained import TrainedModel

log = get_logger(__name__)

_MAX_LOGITS = 2**28  # maximum logits per batch; they dominate memory
# The names of the completion's length, in the harness's order of precedence.
_LENGTHS = ("max_gen_toks", "max_new_tokens", "max_tokens", "max_completion_tokens")
_KNOWN_OPTIONS = {*_LENGTHS, "until", "do_sample", "temperature", "top_k", "top_p"}
_NEUTRAL_OPTIONS = {"num_beams": 1, "repetition_penalty": 1, "min_p": 0}
"""Other options, with the value at which they change nothing."""


class _Sampling(NamedTuple):
    """The arguments of generation that a batch shares."""

    tokens: int
    temperature: float
    top_k: int
    top_p: float


def _parse_sampling(options: Mapping[str, Any]) -> _Sampling:
    """Reads a task's `generation_kwargs`; raises `UserError` for an unsupported one."""
    given = {name: x for name, x in options.items() if x is not None}
    for name, value in given.items():
        if name not in _KNOWN_OPTIONS and value != _NEUTRAL_OPTIONS.get(name):
            raise UserError(
                f"the task generates with {name} {value}, which jaxlab cannot; remove "
                "that from its generation_kwargs, or run lm_eval on an export"
            )
    tokens = next((given[name] for name in _LENGTHS if name in given), 256)
    samples = given.get("do_sample", "temperature" in given)
    temperature = float(given.get("temperature", 1)) if samples else 0.0
    top_k = max(int(given.get("top_k", 0)), 0)  # vLLM's tasks write -1 for all
    return _Sampling(int(tokens), temperature, top_k, float(given.get("top_p", 1)))


class Harness:
    """Implements `lm_eval.api.model.LM` for a trained model.

    Args:
        trained: the model.
        length: maximum sequence length.
        ends: stop tokens, in addition to the tokenizer's.
        chat: whether the harness applies the chat template.
    """

    def __init__(
        self,
        trained: TrainedModel,
        length: int,
        ends: Iterable[int] = (),
        chat: bool = False,
    ) -> None:
        super().__init__()
        self.trained = trained
        self.length = length
        self.chat = chat
        self.tokenizer = trained.tokenizer
        self.model = build_model(trained.model, self.tokenizer.vocab_size)
        self.ends = list_stop_ids(self.tokenizer, ends)

        @jax.jit
        def score(
            params: optax.Params, tokens_bt: jax.Array, scored_bt: jax.Array
        ) -> tuple[jax.Array, jax.Array]:
            """Returns the scored targets' log-likelihood and whether all are greedy."""
            logits_btv = self.model.apply(params, tokens_bt[:, :-1])
            logits_btv = logits_btv.astype(jnp.float32)
            targets_bt1 = tokens_bt[:, 1:, None]
            target_bt = jnp.take_along_axis(logits_btv, targets_bt1, axis=-1)[..., 0]
            logprob_bt = target_bt - jax.nn.logsumexp(logits_btv, axis=-1)
            greedy_bt = logits_btv.argmax(-1) == targets_bt1[..., 0]
            logprob_b = jnp.where(scored_bt, logprob_bt, 0).sum(1)
            return logprob_b, jnp.where(scored_bt, greedy_bt, True).all(1)

        self._score = score

    def loglikelihood(self, requests: Sequence[Any]) -> list[tuple[float, bool]]:
        """Returns each continuation's log-likelihood and whether it is greedy."""
        return self._score_pairs([self._encode_pair(*x.args) for x in requests])

    def loglikelihood_rolling(self, requests: Sequence[Any]) -> list[float]:
        """Returns each text's log-likelihood, computed in rolling windows."""
        from lm_eval import utils  # pyright: ignore[reportMissingImports]

        start = bos_ids(self.tokenizer) or [self.tokenizer.eos]
        totals = []
        for request in requests:
            ids = self.tokenizer.encode(request.args[0]).tolist()
            windows = utils.get_rolling_token_windows(ids, start[-1], self.length, 1)
            pairs = [utils.make_disjoint_window(window) for window in windows]
            totals.append(float(sum(x for x, _ in self._score_pairs(pairs))))
        return totals

    def generate_until(self, requests: Sequence[Any]) -> list[str]:
        """Generates a completion of each context, up to its first stop string.

        Raises:
            UserError: an option is unsupported, or a completion would leave no room for
                its context.
        """
        texts = [""] * len(requests)
        groups: dict[_Sampling, list[int]] = {}
        for index, request in enumerate(requests):
            groups.setdefault(_parse_sampling(request.args[1]), []).append(index)
        if (longest := max((x.tokens for x in groups), default=0)) >= self.length:
            raise UserError(
                f"the task generates up to {longest} tokens, which leaves no room for "
                f"its prompt in the model's context of {self.length}; lower "
                "max_gen_toks in the task's generation_kwargs"
            )
        truncated = 0
        for sampling, indices in groups.items():
            room = self.length - sampling.tokens
            for first in range(0, len(indices), 16):
                batch = indices[first : first + 16]
                args = [requests[index].args for index in batch]
                stops = [_stop_strings(options.get("until")) for _, options in args]
                prompts = [self._encode(context) for context, _ in args]
                truncated += sum(len(ids) > room for ids in prompts)
                # Each batch has its own seed, so that repeats are independent samples.
                completions = self._write(
                    [ids[-room:] for ids in prompts], stops, sampling, seed=batch[0]
                )
                for index, text in zip(batch, completions, strict=True):
                    texts[index] = text
        if truncated:
            message = (
                "%d of %d prompts lost their start to fit the context of %d tokens"
            )
            log.warning(message, truncated, len(requests), self.length)
        return texts

    def apply_chat_template(
        self, chat_history: list[dict[str, str]], add_generation_prompt: bool = True
    ) -> str:
        """Renders a conversation with the tokenizer's chat template."""
        template = Template(self.tokenizer)
        return str(template.text(chat_history, ask=add_generation_prompt))

    def chat_template(self, chat_template: bool | str = False) -> str | None:
        """Returns the source of the chat template."""
        return str(get_chat_template(self.tokenizer) or "")

    @property
    def tokenizer_name(self) -> str:
        """The tokenizer's fingerprint."""
        return self.tokenizer.fingerprint

    def _encode(self, text: str) -> list[int]:
        start = bos_ids(self.tokenizer)
        ids = self.tokenizer.encode(ChatText(text) if self.chat else text).tolist()
        has_bos = self.chat or (start and ids[: len(start)] == start)
        return (ids if has_bos else [*start, *ids]) or [self.tokenizer.eos]

    def _encode_pair(
        self, context: str, continuation: str
    ) -> tuple[list[int], list[int]]:
        """Encodes both texts, moving trailing whitespace to the continuation."""
        stripped = context.rstrip()
        continuation = context[len(stripped) :] + continuation
        context = stripped
        if not context:
            start = bos_ids(self.tokenizer) or [self.tokenizer.eos]
            return start, self.tokenizer.encode(continuation).tolist()
        context_ids, all_ids = map(self._encode, (context, context + continuation))
        return context_ids, all_ids[len(context_ids) :]

    def _score_pairs(
        self, pairs: Sequence[tuple[list[int], list[int]]]
    ) -> list[tuple[float, bool]]:
        """Scores pairs in batches of similar length."""
        results = [(0.0, True)] * len(pairs)
        sizes = [min(len(a) + len(b), self.length + 1) for a, b in pairs]
        order = sorted(range(len(pairs)), key=lambda index: -sizes[index])
        while order:
            width = min(bucket_length(sizes[order[0]]), self.length + 1)
            vocab = self.tokenizer.vocab_size
            rows = int(np.clip(_MAX_LOGITS // (width * vocab), 1, 32))
            batch = order[:rows]
            order = order[rows:]
            tokens_bt = np.zeros((rows, width), np.int32)
            scored_bt = np.zeros((rows, width - 1), bool)
            for row, index in enumerate(batch):
                context, continuation = pairs[index]
                ids = [*context, *continuation][-width:]
                tokens_bt[row, : len(ids)] = ids
                first = max(len(ids) - len(continuation), 1) - 1
                scored_bt[row, first : len(ids) - 1] = 1
            logprob_b, greedy_b = self._score(self.trained.params, tokens_bt, scored_bt)
            for index, logprob, greedy in zip(batch, logprob_b, greedy_b, strict=False):
                results[index] = float(logprob), bool(greedy)
        return results

    def _write(
        self,
        prompts: list[list[int]],
        stops: list[list[str]],
        sampling: _Sampling,
        seed: int,
    ) -> list[str]:
        """Generates one batch of completions."""
        texts = [""] * len(prompts)
        done = [False] * len(prompts)
        # A chat's answer is a text of its own; any other continues the prompt.
        decoders = [
            stream_decoder(self.tokenizer, () if self.chat else x) for x in prompts
        ]
        steps: Iterator[Any] = get_generate_fn(self.model, self.length)(
            self.trained.params,
            prompts,
            key=jax.random.key(seed),
            eos=self.ends,
            vocab=self.tokenizer.vocab_size,
            **sampling._asdict(),
        )
        for token_b in steps:
            for row, token in enumerate(token_b):
                if done[row]:
                    continue
                texts[row] += decoders[row](int(token))
                offsets = [texts[row].find(stop) for stop in stops[row]]
                offsets = [offset for offset in offsets if offset >= 0]
                texts[row] = texts[row][: min(offsets, default=None)]
                done[row] = bool(offsets) or int(token) in self.ends
            if all(done):
                break
        return texts


def _stop_strings(until: str | Sequence[str] | None) -> list[str]:
    return [until] if isinstance(until, str) else [stop for stop in until or () if stop]


def evaluate(
    trained: TrainedModel,
    tasks: Sequence[str],
    *options: Any,
    limit: int = 0,
    shots: int | None = None,
) -> dict[str, Any]:
    """Runs the harness on a model and returns the results by task.

    `tasks` are built-in names or YAML files, and `options` the remaining arguments of
    `Harness`. `limit` caps the examples per task (0: all); `shots` overrides the number
    of few-shot examples. Raises `UserError` if a task or its data is unavailable.
    """
    from lm_eval import evaluator  # pyright: ignore[reportMissingImports]
    from lm_eval.api.model import LM  # pyright: ignore[reportMissingImports]
    from lm_eval.tasks import TaskManager  # pyright: ignore[reportMissingImports]

    class HarnessLM(Harness, LM):
        """The harness accepts only subclasses of `LM`."""

    model = HarnessLM(trained, *options)
    manager = TaskManager()
    for task in tasks:
        if Path(task).suffix in (".yaml", ".yml"):
            if not Path(task).is_file():
                raise UserError(f"there is no file {task}")
        elif task not in manager.all_tasks:
            hint = suggest_name(task, manager.all_tasks)
            raise UserError(f"lm-evaluation-harness has no task {task!r}{hint}")
    try:
        results = evaluator.simple_evaluate(
            model,
            tasks=list(tasks),
            num_fewshot=shots,
            limit=limit or None,
            task_manager=manager,
            apply_chat_template=model.chat,
            log_samples=False,
        )
    except (OSError, ValueError) as error:  # ConnectionError is an OSError
        reason = " ".join(str(error).split())[:300]
        raise UserError(
            f"the data of {', '.join(tasks)} cannot be read: {reason}; it "
            "must be in the `datasets` cache ($HF_HOME) or on the Hub"
        ) from error
    return {} if results is None else results.get("results", {})
