"""Reads the pretrained model that `config.Init` names.

The trainer imports no model code, so it reaches these methods through its config. Each
method imports what it needs, which keeps `import jaxlab.config` fast.
"""

import dataclasses
import json
from typing import TYPE_CHECKING, Any

from jaxlab import storage
from jaxlab.core.model import ModelConfig
from jaxlab.errors import ConfigError
from jaxlab.models.gpt_config import GPT
from jaxlab.models.gpt_sizes import ADJUSTABLE_FIELDS, EXECUTION_FIELDS

if TYPE_CHECKING:
    import chex


class PretrainedLoader:
    """The methods of `config.Init`, which defines and documents the attributes."""

    path: str | None
    revision: str | None
    adapter: str | None

    def model(self, base: ModelConfig) -> GPT:
        """Returns the checkpoint's architecture, with `scan`, `remat`, `dtype` kept.

        Raises:
            UserError: the folder has no model that jaxlab can load.
        """
        from jaxlab.models import hf

        if not isinstance(base, GPT):
            raise ConfigError(
                f"init.path {self.path} has weights of a GPT, and the model is "
                f"{type(base).__name__}, which has no method load_weights(folder)"
            )
        kept = {name: getattr(base, name) for name in EXECUTION_FIELDS}
        return dataclasses.replace(hf.load_config(self.locate()), **kept)

    def params(
        self,
        model: ModelConfig,
        shardings: "chex.ArrayTree",
        keep: Any = None,
        dtype_fn: Any = None,
    ) -> "chex.ArrayTree":
        """Loads the weights with these shardings; see `hf.load_params`.

        The model's `ADJUSTABLE_FIELDS` may differ from the checkpoint's.

        Raises:
            UserError: they belong to another model.
        """
        from jaxlab.models import hf

        assert isinstance(model, GPT)
        stored = hf.load_config(self.locate())
        settings = {name: getattr(stored, name) for name in ADJUSTABLE_FIELDS}
        model = dataclasses.replace(model, **settings)
        return hf.load_params(self.locate(), model, shardings, keep, dtype_fn)[1]

    def fingerprint(self) -> str:
        """Returns a quick hash of the weight files; "" if there are none."""
        from jaxlab.models.hf import base_model

        return base_model.fingerprint_weights(self.locate()) if self.path else ""

    def locate(self) -> str:
        """Returns `OWNER/NAME@COMMIT` for a Hub model, or else the absolute path."""
        from jaxlab.data import hub

        assert self.path is not None
        revision = self.revision if hub.is_hub_name(self.path) else None  # or a step
        return hub.resolve(self.path, revision).spec

    def fit_vocab(self, model: GPT, tokenizer_vocab: int, requested: int | None) -> GPT:
        """Grows the checkpoint's vocabulary, if the tokenizer has more tokens."""
        from jaxlab.models.hf import base_model

        return base_model.fit_vocab(model, tokenizer_vocab, requested)

    def find_untrained_tokens(self, ids: list[int]) -> list[int]:
        """Returns those of the tokens that the checkpoint has not learned."""
        from jaxlab.models.hf import token_rows

        return token_rows.find_untrained_tokens(self.locate(), ids)

    def _find_base_and_adapter(self) -> tuple[str, str | None, str] | None:
        """Returns the base model, its revision and the adapter, or None for a model."""
        from jaxlab.data import hub
        from jaxlab.models.hf import peft_import

        source = hub.resolve(self.path or "", self.revision)
        if not peft_import.is_adapter(source):
            return None
        base, revision = peft_import.find_base(source.spec)
        return base, revision, source.spec

    def load_adapter(self, model: GPT) -> dict[str, Any]:
        """Returns the changes of the peft adapter; see `peft_import.load_adapter`."""
        from jaxlab.models.hf import peft_import

        return peft_import.load_adapter(self.adapter or "", model, self.locate())

    def read_context(self) -> int:
        """Returns the checkpoint's maximum sequence length; 0 if it is unknown."""
        from jaxlab.models.hf import base_model

        return base_model.inspect_model(self.locate()).context

    def read_stop_ids(self, out: str) -> list[int]:
        """Returns the stop tokens of the base model of the run in the folder `out`."""
        if self.path is None:
            return []
        from jaxlab.models.hf import base_model

        return base_model.read_base(out, self.path, out).stop_ids

    def save_record(self, out: storage.AnyPath) -> None:
        """Stores in a run folder what an export needs to know of the base model."""
        from jaxlab.models.hf import base_model

        if self.path is not None:
            record = json.dumps(base_model.describe_base(self.locate()), indent=1)
            storage.write_text(out / base_model.RECORD, record + "\n")
