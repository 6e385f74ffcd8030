"""Vision-language models (SmolVLM, Qwen3-VL, Qwen2.5-VL) and image preprocessing."""

import lazy_loader as lazy

__getattr__, __dir__, __all__ = lazy.attach_stub(__name__, __file__)
