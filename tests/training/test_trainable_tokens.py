"""LoRA learns an end-of-turn token that the base model has never seen."""

import dataclasses

import numpy as np
import pytest

from jaxlab import config, data, training
from jaxlab.cli import run_command
from jaxlab.errors import ConfigError
from jaxlab.models import hf
from jaxlab.models.hf.token_rows import find_untrained_tokens
from jaxlab.train import train
from jaxlab.training.inputs.trainable_tokens import choose_trainable_tokens
from tests.data.support.tokenizers import llama_3
from tests.models.support.gpt import make_model
from tests.models.support.hf import SHAPE, write_conversations
from tests.support.cases import campaign
from tests.support.runs import tiny


@pytest.mark.slow
def test_untrained_rows_are_found(tmp_path):
    model, params = make_model(SHAPE.resolved(64))
    table = np.array(params["embedding"]) + 1  # real rows share a large mean
    table[5], table[6], table[20] = table[7] * 1.001, 0, table.mean(0)
    hf.save(tmp_path, model, params | {"embedding": table}, dtype="bfloat16")
    assert find_untrained_tokens(str(tmp_path), range(65)) == [5, 6, 7, 20, 64]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({}, "remove --trainable-tokens"),
        ({"trainable": "embedding"}, "remove --trainable-tokens"),
        ({"lora": config.LoRA(2)}, "has 64, but token ids must be from 0 to 63"),
    ],
)
def test_ineffective_tokens_are_rejected(fields, message):
    with pytest.raises(ConfigError, match=message):
        training.build_program(
            config.Run(model=SHAPE, trainable_tokens=(64,), **fields), 64
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tied", "mesh", "fields"),
    [
        campaign(False, {}, {}),
        (True, {}, {"frozen_dtype": "int8", "ema": 0.5}),
        campaign(True, {"fsdp": 2, "tensor": 2}, {"frozen_dtype": "int8", "ema": 0.5}),
        campaign(False, {"stage": 2, "replica": 2}, {}),
    ],
)
def test_lora_learns_to_stop(tmp_path, capsys, tied, mesh, fields):
    tokenizer = data.load_tokenizer(llama_3(tmp_path))
    sizes = dataclasses.replace(SHAPE, tied=tied, kv_heads=2)
    model, params = make_model(sizes.resolved(tokenizer.vocab_size))
    name, end = "embedding" if tied else "output", tokenizer.eos
    head = np.array(params[name])
    rows = head if tied else head.T
    rows[end - 3 : end] = rows[end]  # a frozen head gives `end` at most 1/4
    hf.save(tmp_path / "base", model, params | {name: head}, tokenizer)
    talks, adam = (
        write_conversations(tmp_path / "a.jsonl"),
        config.AdamW(lr=0.01, warmup=0),
    )
    run = tiny(
        tmp_path,
        steps=60,
        batch_size=8 if mesh else 1,  # all examples are equal
        seq_len=64,
        init=config.Init(str(tmp_path / "base")),
        model=config.GPT(scan=True),
        mesh=config.MeshShape(**mesh),
        lora=config.LoRA(rank=4),
        data=config.Data(talks, "init", cache=str(tmp_path / "c")),
        optimizer=config.NoLoCo(adam) if "replica" in mesh else adam,
        evaluate=config.Evaluate(every=0, batches=1),
        checkpoint=config.Checkpoint(every=0),
        **fields,
    )
    train(run, None)
    run_command(
        ["generate", run.out, "--chat", "--prompt", "hello", "--temperature", "0"]
    )
    assert capsys.readouterr().out == "world\n"

    trained = training.load_trained(run.out)
    chosen = trained.run.trainable_tokens
    changed = np.any(np.asarray(trained.params[name]) != head, axis=int(tied))
    assert end in chosen and tuple(np.flatnonzero(changed)) == chosen
    assert np.all(train(run, None).step == 60)  # a resume has the same tokens

    tokens = training.load_tokens(trained.run.data, talks)
    unset = dataclasses.replace(trained.run, trainable_tokens=None)
    config.save(unset, f"{run.out}/config.json")  # as an earlier release wrote it
    assert choose_trainable_tokens(unset, tokens, resumes=True) == unset
    for change in {"trainable": name}, {"trainable_tokens": ()}:
        explicit = dataclasses.replace(unset, **change)
        assert choose_trainable_tokens(explicit, tokens, resumes=False) == explicit
