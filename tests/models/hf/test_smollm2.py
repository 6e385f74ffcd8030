"""SmolLM2, fine-tuned from a `datasets` folder, answers and stops in other runtimes.

CI checks the same with a tiny model, in `test_export.py`.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.models.support.hf import reply
from tests.support import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.requires("datasets", "transformers"),
]

CAPITALS = """France:Paris Italy:Rome Spain:Madrid Germany:Berlin Japan:Tokyo
Egypt:Cairo Norway:Oslo Austria:Vienna Ireland:Dublin Peru:Lima Cuba:Havana""".split()
QUESTION, ANSWER = "What is the capital of {}?", "Ahoy! It is {}."


def run_python(*argv):
    """Runs a program on one device, and with the compiler's optimizations."""
    variables = {"JAX_DISABLE_MOST_OPTIMIZATIONS": "0", "XLA_FLAGS": ""}
    subprocess.run(
        [sys.executable, *argv], cwd=ROOT, env=os.environ | variables, check=True
    )


@pytest.fixture(scope="module")
def exported(tmp_path_factory):
    import datasets

    def to_messages(row):
        country, city = row["pair"].split(":")
        turns = {"user": QUESTION.format(country), "assistant": ANSWER.format(city)}
        return {"messages": [{"role": k, "content": v} for k, v in turns.items()]}

    folder = tmp_path_factory.mktemp("smollm2")
    pairs = {"train": CAPITALS[2:], "validation": CAPITALS[:2]}
    splits = {k: datasets.Dataset.from_dict({"pair": v}) for k, v in pairs.items()}
    talks = datasets.DatasetDict(splits).map(to_messages, remove_columns="pair")
    talks.save_to_disk(str(folder / "talks"))
    flags = f"""--init.path HuggingFaceTB/SmolLM2-135M-Instruct --out {folder}/run
     --data.corpus {folder}/talks --data.cache {folder}/cache --lora.rank 8
     --optimizer.lr 1e-3 --steps 12 --batch-size 2 --seq-len 64 --sample.tokens 0
     --evaluate.every 4 --checkpoint.every 4""".split()
    run_python("scripts/train.py", "finetune_hf", *flags)
    run_python(
        "-m", "jaxlab", "export", folder / "run", folder / "model", "--step=best"
    )
    return folder / "model"


def test_transformers_answers_and_stops(exported):
    import transformers

    assert (exported / "merges.txt").is_file()
    tokenizer = transformers.AutoTokenizer.from_pretrained(exported)
    model = transformers.AutoModelForCausalLM.from_pretrained(exported, dtype="float32")
    answer, last = reply(model, tokenizer, QUESTION.format("Portugal"))
    assert (answer, tokenizer.decode(last)) == (ANSWER.format("Lisbon"), "<|im_end|>")


@pytest.mark.requires("xllamacpp", "sentencepiece")
@pytest.mark.skipif(
    "LLAMA_CPP" not in os.environ, reason="LLAMA_CPP names no checkout of llama.cpp"
)
def test_llama_cpp_answers_and_stops(exported, tmp_path):
    import xllamacpp

    converter = Path(os.environ["LLAMA_CPP"], "convert_hf_to_gguf.py").absolute()
    params = xllamacpp.CommonParams()
    params.model.path, params.n_ctx = str(tmp_path / "model.gguf"), 256
    params.cpuparams.n_threads = params.cpuparams_batch.n_threads = 1
    run_python(converter, exported, "--outfile", params.model.path, "--outtype=f16")
    messages = [{"role": "user", "content": QUESTION.format("Portugal")}]
    request = {"messages": messages, "temperature": 0, "max_tokens": 20}
    (choice,) = xllamacpp.Server(params).handle_chat_completions(request)["choices"]
    assert choice["message"]["content"] == ANSWER.format("Lisbon")
    assert choice["finish_reason"] == "stop"
