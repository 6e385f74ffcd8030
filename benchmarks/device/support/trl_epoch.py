"""The rival of `jaxlab train finetune_hf`: an epoch of LoRA in TRL's `SFTTrainer`.

    python -m benchmarks.device.support.trl_epoch eager:32 result.json

It has bfloat16 weights, no activation checkpointing, TRL's fused loss, and batches of
conversations of similar length. It does not pack them, since without the package
flash-attn, TRL attends over a packed batch with a dense mask. peft's casts to float32
are off, and so is cuDNN's attention, which builds a kernel for each new length.
`compiled` also compiles each layer, for any length.
"""

import dataclasses
import json
import sys
import time
from pathlib import Path
from typing import Any

import datasets
import peft
import torch
import transformers
from peft.helpers import disable_input_dtype_casting
from trl import SFTConfig, SFTTrainer

from benchmarks.device.support.workloads import LORA_RANK


class StepClock(transformers.TrainerCallback):
    """Records the time and the tokens so far after each step."""

    def __init__(self) -> None:
        self.marks: list[tuple[float, int]] = []

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Does not wait for the device, which is at most an optimizer's step behind."""
        self.marks.append((time.perf_counter(), int(state.num_input_tokens_seen)))

    def compute_steady_speed(self) -> float:
        """Returns the tokens a second after the first tenth of the steps."""
        begin, tokens_before = self.marks[len(self.marks) // 10]
        end, tokens = self.marks[-1]
        return (tokens - tokens_before) / (end - begin)


def describe_rival() -> dict[str, Any]:
    """Returns torch's platform, and warms the files that the command imports."""
    assert transformers.LlamaForCausalLM and transformers.AutoTokenizer
    return {"platform": "gpu" if torch.cuda.is_available() else "cpu"}


def make_config(batch_size: int) -> SFTConfig:
    """Returns the trainer's settings."""
    names = {field.name for field in dataclasses.fields(SFTConfig)}
    is_renamed = "activation_checkpointing" in names  # in transformers 5.23
    checkpointing = "activation" if is_renamed else "gradient"
    return SFTConfig(
        "trl",
        num_train_epochs=1,
        learning_rate=3e-4,
        per_device_train_batch_size=batch_size,
        train_sampling_strategy="group_by_length",
        max_length=None,
        pad_to_multiple_of=8,
        bf16=True,
        use_cpu=not torch.cuda.is_available(),
        model_init_kwargs={"dtype": "bfloat16"},
        include_num_input_tokens_seen="non_padding",
        logging_nan_inf_filter=False,
        disable_tqdm=True,
        report_to="none",
        save_strategy="no",
        **{f"{checkpointing}_checkpointing": False},
    )


def main(setting: str, result_path: str) -> None:
    """Trains on rows.jsonl, and writes the adapter and the speed."""
    mode, _, batch_size = setting.partition(":")
    torch.backends.cuda.enable_cudnn_sdp(False)
    rows = [*map(json.loads, Path("rows.jsonl").read_text().splitlines())]
    clock = StepClock()
    trainer = SFTTrainer(
        "model",
        args=make_config(int(batch_size)),
        train_dataset=datasets.Dataset.from_list(rows),
        callbacks=[clock],
        peft_config=peft.LoraConfig(
            r=LORA_RANK,
            lora_alpha=32,
            target_modules="all-linear",
            task_type="CAUSAL_LM",
        ),
    )
    if mode == "compiled":
        for layer in trainer.model.get_base_model().model.layers:
            layer.compile(dynamic=True)
    with disable_input_dtype_casting(trainer.model):
        trainer.train()
    trainer.save_model()
    result = {
        "tokens": clock.marks[-1][1],
        "steps": len(clock.marks),
        "tokens_per_second": clock.compute_steady_speed(),
    }
    Path(result_path).write_text(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
