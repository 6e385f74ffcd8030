"""Plans NoLoCo's pairs from measured links, and keeps the plan when the run resumes.

`pairs.json` in the run folder has the number of replicas and the table of partners,
which is null if no link was slow.
"""

import json
from functools import partial
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh

from jaxlab import config, storage
from jaxlab.errors import UserError
from jaxlab.health.planning.pairing import measure_pairing
from jaxlab.parallel.multihost import broadcast_from_process_0
from jaxlab.system import logs

logger = logs.get_logger(__name__)

PAIRS_FILE = "pairs.json"


def resolve_pairs(
    optimizer: object, mesh: Mesh, seed: int, out: str
) -> np.ndarray | None:
    """Returns the table of partners; None unless the optimizer config needs one.

    The links are measured unless the run has a plan for this number of replicas. All
    processes must call it together.
    """
    if not isinstance(optimizer, config.NoLoCo) or optimizer.pairing != "planned":
        return None
    path = storage.as_path(out) / PAIRS_FILE
    replicas = mesh.shape["replica"]
    plan = broadcast_from_process_0(partial(_read_plan, path))
    if plan is None or plan["replicas"] != replicas:
        pairing = measure_pairing(mesh, seed=seed)
        table = None if isinstance(pairing, str) else pairing.tolist()
        plan = {"replicas": replicas, "table": table}
        if jax.process_index() == 0:
            storage.write_text(path, json.dumps(plan) + "\n")
    if plan["table"] is None:
        logger.info(f"pairs     no link was slow, so all pairs are used ({path})")
        return None
    logger.info(f"pairs     {len(plan['table'])} rounds over fast links ({path})")
    return np.array(plan["table"])


def _read_plan(path: storage.AnyPath) -> dict[str, Any] | None:
    if not path.is_file():
        return None
    try:
        plan = json.loads(path.read_bytes())
        table = plan["table"] and np.array(plan["table"], np.int32).tolist()
        return {"replicas": int(plan["replicas"]), "table": table}
    except (ValueError, KeyError, TypeError, OverflowError) as error:
        raise UserError(
            f"{path} is corrupt ({error}); delete it to measure the links again"
        ) from None
