"""The XLA options of a train step on GPUs."""

import jax
import pytest

from jaxlab import config
from jaxlab.config import MeshShape
from jaxlab.parallel.mesh import make_mesh
from jaxlab.parallel.mesh_config import resolve_mesh
from jaxlab.parallel.xla_options import gpu_compiler_options
from jaxlab.training.inputs import checks
from tests.parallel.support.devices import gpus


def test_gradient_collectives_are_pipelined_unless_the_user_decides(monkeypatch):
    assert gpu_compiler_options(make_mesh(MeshShape())) == {}  # on CPU
    assert gpu_compiler_options(make_mesh(MeshShape(), devices=gpus(1, 1))) == {}
    assert len(gpu_compiler_options(make_mesh(MeshShape(), devices=gpus(2)))) == 2
    mesh = make_mesh(MeshShape(fsdp=8), devices=gpus(2))
    options = gpu_compiler_options(mesh)
    assert len(options) == 3
    assert jax.jit(lambda: 1, compiler_options=options)() == 1  # XLA knows them
    flags = "pipelined_all_reduce", "while_loop_double_buffering"
    monkeypatch.setenv(
        "XLA_FLAGS", " ".join(f"--xla_gpu_enable_{f}=false" for f in flags)
    )
    (remaining,) = gpu_compiler_options(mesh)
    assert remaining.endswith("reduce_scatter")


@pytest.mark.slow
@pytest.mark.parametrize("devices, flags", [(8, []), (64, ["--grad-accum-steps", "1"])])
def test_llama3_8b_fits_its_meshes(devices, flags):
    run = config.parse(["llama3_8b", *flags])
    model = config.resolve_model(run.model, 32768)
    checks.check_batch_size(run, resolve_mesh(run.mesh, devices))
    model.check(resolve_mesh(run.mesh, devices))
    shapes = jax.tree.leaves(model.build(32768).shapes)
    assert sum(x.size for x in shapes) == 8_030_261_248  # as Meta's checkpoint
