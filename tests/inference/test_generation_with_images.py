"""`jaxlab generate --image` with a vision-language model."""

import dataclasses
import json
import shutil
from typing import Any

import jax
import pytest
from PIL import Image

from jaxlab.commands.generate import main as generate_command
from jaxlab.errors import UserError
from jaxlab.models import gpt_config
from jaxlab.models.vlm import hf_checkpoint
from jaxlab.models.vlm import model as vlm_model
from jaxlab.models.vlm.image_processing import (
    load_image_config,
    preprocess_images,
    read_image,
)
from tests.data.support.tokenizers import CHATML, write_definition
from tests.models.support.vlm import SIZES, random_images


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    """Saves a tiny vision-language model with its tokenizer, and an image."""
    folder = tmp_path_factory.mktemp("vlm") / "model"
    specials = ["<|im_start|>", "<|im_end|>", "<|see|>", "<|seen|>", "<|image|>"]
    words = ["[UNK]", "what", "user", "assistant", *"abcdefghij"]
    vocab = {word: i for i, word in enumerate([*specials, *words])}
    text = gpt_config.GPT(
        layers=1, width=8, heads=1, tied=False, biases=("qkv",), norm_eps=1e-6
    )
    model = vlm_model.VisionGPT(
        text.resolved(len(vocab)), SIZES, 4, (2, 1, 1), interleaved=False
    )
    init = jax.jit(vlm_model.init_params, static_argnums=0)
    params = init(model, jax.random.key(0))
    head = params["text"]["output"]  # generate words, not special tokens
    params["text"]["output"] = head.at[:, : len(specials)].set(0)
    hf_checkpoint.save(folder, model, params, dtype="float32")
    word_model = {"type": "WordLevel", "vocab": vocab, "unk_token": "[UNK]"}
    write_definition(folder, word_model, specials, pre_tokenizer={"type": "Whitespace"})
    content = (
        "{% if m.content is string %}{{ m.content }}{% else %}{% for x in m.content %}"
        "{{ x.text or '<|see|><|image|><|seen|>' }}{% endfor %}{% endif %}"
    )
    template = CHATML.replace("{{ m.content }}", content)
    assert template != CHATML
    (folder / "tokenizer_config.json").write_text('{"eos_token": "<|im_end|>"}')
    (folder / "chat_template.json").write_text(json.dumps({"chat_template": template}))
    size = {"shortest_edge": 64, "longest_edge": 512}
    (folder / "preprocessor_config.json").write_text(
        json.dumps({"patch_size": 4, "size": size})
    )
    Image.fromarray(random_images((16, 24))[0]).save(folder.parent / "screen.png")
    return model, params, folder


@pytest.mark.slow
def test_command_answers_a_question_about_images(checkpoint, capsys):
    model, params, folder = checkpoint
    screen = folder.parent / "screen.png"
    argv = [str(folder), "--image", str(screen), str(screen), "--prompt", "what a"]
    generate_command([*argv, "--temperature", "0", "--tokens", "6"])
    images = preprocess_images([read_image(screen)] * 2, load_image_config(folder))
    image_ids = [2, 4, 3]
    ids = [0, 7, *image_ids, *image_ids, 6, 9, 1, 0, 8]
    options: dict[str, Any] = {"tokens": 6, "key": jax.random.key(0)}
    options |= {"temperature": 0.0, "vocab": 19, "eos": [1]}
    steps = vlm_model.generate(model, params, [ids], images, **options)
    names = ["", "", "", "", "", "[UNK]", "what", "user", "assistant", *"abcdefghij"]
    expected = " ".join(names[int(token_b[0])] for token_b in steps)
    assert capsys.readouterr().out.split() == expected.split() != []


@pytest.mark.slow
def test_invalid_image_or_text_only_model_raises(checkpoint, tmp_path):
    _, _, folder = checkpoint
    screen, note = str(folder.parent / "screen.png"), tmp_path / "note.txt"
    note.write_text("plain text")
    for wrong, message in (
        (note, "not an image, or is corrupt"),
        (tmp_path, "directory"),
    ):
        with pytest.raises(UserError, match=message):
            generate_command([str(folder), "--image", str(wrong), "--prompt", "what"])
    text_only = tmp_path / "blind"
    shutil.copytree(folder, text_only)
    (text_only / "config.json").write_text('{"architectures": ["LlamaForCausalLM"]}')
    with pytest.raises(UserError, match="not a supported vision-language model"):
        generate_command([str(text_only), "--image", screen, "--prompt", "what"])


@pytest.mark.slow
def test_unsupported_architecture_is_not_saved(checkpoint, tmp_path):
    model, params, _ = checkpoint
    other = dataclasses.replace(model.vision, norm="layer")
    model = dataclasses.replace(model, vision=other)
    with pytest.raises(UserError, match="no such vision-language model"):
        hf_checkpoint.save(tmp_path / "new", model, params)
