"""Cluster detection through JAX internals, and XLA options (jax 0.10.2 to 0.12.2).

The private `GceTpuCluster` and `K8sCluster` count the hosts of a Cloud TPU or
Kubernetes job. Without them, only the environment and the `--distributed` flags can
specify the job.
"""

import functools
import importlib.util
from typing import Any

import jax

from jaxlab.system.private_names import find_private


def tpu_hosts() -> int:
    """Counts the Cloud TPU slices' hosts; 1 without a TPU or a metadata server."""
    cluster = find_private("jax._src.clusters:GceTpuCluster")
    if cluster is None:
        return 1
    try:
        return cluster.get_process_count() if cluster.is_env_present() else 1
    except ImportError, OSError:
        return 1


def kubernetes_pods() -> int | None:
    """Returns the number of pods in this Kubernetes job; None if it is unknown.

    JAX queries the API through the `kubernetes` package (`jax[k8s]`). The API answers
    only pods whose service account may read pods and jobs.
    """
    if importlib.util.find_spec("kubernetes") is None:
        return None  # JAX would log a long warning, even in a single pod
    cluster = find_private("jax._src.clusters:K8sCluster")
    if cluster is None:
        return None
    try:
        return cluster.get_process_count() if cluster.is_env_present() else None
    except Exception:  # the package has many exception types
        return None


@functools.cache
def pipelining_option(collective: str) -> dict[str, Any]:
    """Returns the XLA option that pipelines a collective on GPU; {} if there is none.

    It is a boolean in jax 0.10 and an enum in 0.12, and an unknown option is an error.
    """
    for option in (
        {f"xla_gpu_pipeline_{collective}": "COLLECTIVE_PIPELINING_MODE_ON"},
        {f"xla_gpu_enable_pipelined_{collective}": True},
    ):
        try:
            jax.jit(lambda: 0, compiler_options=option).lower().compile()
        except jax.errors.JaxRuntimeError:
            continue
        return option
    return {}
