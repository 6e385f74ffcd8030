"""A tiny SmolVLM checkpoint, and transformers' preprocessing for it."""

from typing import Any

from PIL import Image

from tests.data.support.tokenizers import write_definition

SPECIALS = [
    *("<|im_start|>", "<end_of_utterance>", "<image>"),
    *("<fake_token_around_image>", "<global-img>"),
    *(f"<row_{i}_col_{j}>" for i in (1, 2) for j in (1, 2)),
]
WORDS = ["[UNK]", "User", "Assistant", ":", *"abcdefghij"]
TEMPLATE = (
    "<|im_start|>{% for m in messages %}{{ m.role | title }}:{% for x in m.content %}"
    "{{ x.text if x.type == 'text' else '<image>' }}{% endfor %}<end_of_utterance>"
    "{% endfor %}{{ 'Assistant:' if add_generation_prompt }}"
)


def save_tiny_smolvlm(folder):
    """Saves a random Idefics3 and its processor with transformers; returns both."""
    import torch
    import transformers

    torch.set_num_threads(1)  # the model is tiny, and the machine is shared
    torch.manual_seed(0)
    vocab = {word: i for i, word in enumerate([*SPECIALS, *WORDS])}
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_attention_heads": 2}
    sizes |= {"num_hidden_layers": 2, "initializer_range": 0.3}
    ids = {"pad_token_id": 0, "bos_token_id": 0, "eos_token_id": 1}
    config: dict[str, Any] = {
        "text_config": sizes | ids | {"vocab_size": len(vocab), "model_type": "llama"},
        "vision_config": sizes | {"image_size": 32, "patch_size": 4},
        "image_token_id": vocab["<image>"],
        "pad_token_id": 0,
    }
    model = transformers.Idefics3ForConditionalGeneration(
        transformers.Idefics3Config(**config)
    ).eval()
    with torch.no_grad():
        for key, x in model.named_parameters():
            if "norm" in key or "bias" in key:  # move them off 1 and 0
                x.add_(0.2 * torch.randn_like(x))
        model.lm_head.weight[: len(SPECIALS) + 1] = 0  # generate words
    model.save_pretrained(folder)
    word_model = {"type": "WordLevel", "vocab": vocab, "unk_token": "[UNK]"}
    write_definition(folder, word_model, SPECIALS, pre_tokenizer={"type": "Whitespace"})
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_file=str(folder / "tokenizer.json"), eos_token="<end_of_utterance>"
    )
    images = make_image_processor(
        size={"longest_edge": 64}, max_image_size={"longest_edge": 32}
    )
    processor = transformers.Idefics3Processor(images, tokenizer, 16, TEMPLATE)
    processor.save_pretrained(folder)
    return model, processor


def make_image_processor(**settings):
    from transformers.models.idefics3 import image_processing_pil_idefics3 as peer

    return peer.Idefics3ImageProcessorPil(**settings)


def encode_question(processor, images, question, **options):
    """Returns the inputs of transformers for one turn about some images."""
    content = [*[{"type": "image"}] * len(images), {"type": "text", "text": question}]
    turns = [{"role": "user", "content": content}]
    text = processor.apply_chat_template(turns, add_generation_prompt=True)
    pictures = [*map(Image.fromarray, images)]
    return processor(text=text, images=pictures, return_tensors="pt", **options)
