"""Stock motivation and related-work sentences for commonly studied hyperparameters.

The draft templates use them, for rule-based papers and as a starting point for LLMs.
They contain no numbers or measurable claims, and cite only bundled entries.
"""

from collections.abc import Iterable
from typing import NamedTuple


class Subject(NamedTuple):
    """A topic that experiments vary, with its stock sentences."""

    fields: str
    """Space-separated config field names (last component) or config class names."""
    why: str
    """The motivation."""
    known: str
    """The prior work, with citations."""


SUBJECTS = (
    Subject(
        "NoLoCo DiLoCo inner_steps pairing",
        "Replicas that synchronize their weights periodically, instead of their "
        "gradients at every step, can train over a slow network; the question is what "
        "that costs.",
        "In DiLoCo an outer optimizer applies the replicas' mean update after many "
        "local steps {cite:douillard2023diloco}. NoLoCo avoids the all-reduce: each "
        "replica averages with a random peer {cite:kolehmainen2025noloco}.",
    ),
    Subject(
        "wire",
        "Quantizing the messages between replicas trades precision for bandwidth.",
        "Quantized communication was studied for DiLoCo {cite:douillard2025streaming}.",
    ),
    Subject(
        "lr",
        "The learning rate sets how far a step moves the weights: with too small a "
        "rate steps are wasted, with too large a one the loss diverges.",
        "How the final loss depends on the rate was measured for small models as a "
        "proxy of large ones {cite:wortsman2023proxies}.",
    ),
    Subject(
        "schedule decay_share",
        "The learning rate usually decays during training, on a schedule that is "
        "chosen in advance.",
        "Common schedules are a cosine {cite:loshchilov2017sgdr} and a constant rate "
        "with a final decay {cite:hu2024minicpm}.",
    ),
    Subject(
        "warmup",
        "The learning rate is often warmed up while the optimizer's moment estimates "
        "are still noisy.",
        "Warm-up was proposed for training with large batches "
        "{cite:goyal2017minibatch}; why Transformers need it is traced to the "
        "placement of layer normalization {cite:xiong2020layernorm}.",
    ),
    Subject(
        "weight_decay",
        "Weight decay pulls the weights towards the origin, at no cost in time.",
        "AdamW decouples weight decay from the gradient update "
        "{cite:loshchilov2019adamw}; later work studied its role in language models "
        "{cite:andriushchenko2023decay}.",
    ),
    Subject(
        "batch accumulate",
        "The batch size sets the tokens per step, and thus the number of steps within "
        "a token budget.",
        "The gradient noise scale predicts the critical batch size "
        "{cite:mccandlish2018batch}; the learning rate is often scaled along "
        "{cite:goyal2017minibatch}.",
    ),
    Subject(
        "clip",
        "A single bad batch can destabilize training, unless its gradient is clipped.",
        "Clipping by the norm comes from recurrent networks "
        "{cite:pascanu2013difficulty}.",
    ),
    Subject(
        "ema",
        "Evaluating an average of the weights evens out the noise of the last steps.",
        "Averaged iterates are a classical technique {cite:polyak1992averaging}, "
        "revisited for deep networks {cite:morales2024ema}.",
    ),
    Subject(
        "z_loss qk_norm",
        "Logits that grow without limit are a known cause of instability.",
        "Normalized queries and keys {cite:henry2020qknorm} and a penalty on the "
        "output's logits were studied together in small models "
        "{cite:wortsman2023proxies}.",
    ),
    Subject(
        "activation",
        "Most parameters of a Transformer are in its feed-forward layers, whose "
        "activation can be exchanged.",
        "The choices are GELU {cite:hendrycks2016gelu} and gated linear units "
        "{cite:shazeer2020glu}.",
    ),
    Subject(
        "heads kv_heads",
        "The number of heads decides how attention divides its width, and the size of "
        "the KV cache.",
        "Query heads can share their keys and values in groups {cite:ainslie2023gqa}.",
    ),
    Subject(
        "tied",
        "Input and output embedding have matching shapes, and a small model spends "
        "much of its parameters on them.",
        "Weight tying shares one matrix between them {cite:press2017tying}.",
    ),
    Subject(
        "width layers",
        "Parameters can be spent on width or on depth.",
        "The optimal depth was found to depend on the width {cite:levine2020depth}; "
        "the loss follows their number as a power law {cite:kaplan2020scaling}.",
    ),
    Subject(
        "steps",
        "More steps cost time, with diminishing returns.",
        "The loss follows data and compute as a power law {cite:kaplan2020scaling}.",
    ),
    Subject(
        "length isolate_documents",
        "Sequence length and packing determine a token's context.",
        "Attention across packed documents was studied in pre-training "
        "{cite:zhao2024composition}.",
    ),
    Subject(
        "dtype",
        "Low-precision dtypes trade numerical accuracy for memory and bandwidth.",
        "Training in bfloat16 was studied across tasks {cite:kalamkar2019bfloat16}.",
    ),
    Subject(
        "tokenizer",
        "The tokenizer decides how much text a training sequence holds.",
        "Byte-pair encoding merges frequent symbols {cite:sennrich2016bpe}; models of "
        "plain bytes need no vocabulary {cite:xue2022byt5}.",
    ),
    Subject(
        "rank alpha matrices lora",
        "Adapters make it possible to fine-tune a mostly frozen model.",
        "LoRA adds trainable low-rank matrices to the frozen weights "
        "{cite:hu2021lora}.",
    ),
    Subject(
        "experts experts_per_token",
        "Experts add parameters without adding as much computation.",
        "A router sends each token to a few of them {cite:shazeer2017moe}.",
    ),
)


def subjects_for_fields(names: Iterable[str], limit: int = 3) -> list[Subject]:
    """Returns up to `limit` subjects that match `names`, in the order given.

    A name is a dotted config field such as optimizer.lr, or a class such as NoLoCo.
    """
    matches: dict[str, Subject] = {}
    for name in names:
        for subject in SUBJECTS:
            if name.rpartition(".")[2] in subject.fields.split():
                matches.setdefault(subject.fields, subject)
    return list(matches.values())[:limit]
