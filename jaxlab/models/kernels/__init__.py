"""Attention and grouped matmuls: their plain formulas, and the fused kernels for them.

`dispatch` chooses the kernel for a device and a case, and `verification` compares it
with the plain formula before its first use.
"""

from jaxlab.models.kernels.cpu_matmul import matmul, on_cpu
from jaxlab.models.kernels.dispatch import attention, is_kernel_result, skips_documents
from jaxlab.models.kernels.masks import MASKED, Mask, causal_mask

__all__ = [
    "MASKED",
    "Mask",
    "attention",
    "causal_mask",
    "is_kernel_result",
    "matmul",
    "on_cpu",
    "skips_documents",
]
