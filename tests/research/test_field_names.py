"""Studies accept standard field names, although stored configs have released ones."""

import pytest

from jaxlab.research.experimentation import arms, preregistration
from jaxlab.research.ideation.question_parser import resolve_field
from jaxlab.research.types import Arm, ToolError
from jaxlab.research.writeup import facts
from tests.research.support.study import study


def test_questions_take_either_name():
    fields = {"batch": 4, "optimizer.wire": "int8", "model.seq_len": 8, "length": 8}
    assert resolve_field("batch_size", fields, "a") == "batch"
    assert resolve_field("comm_dtype", fields, "a") == "optimizer.wire"
    assert resolve_field("seq_len", fields, "a") == "model.seq_len"


@pytest.mark.slow
def test_arms_take_standard_names_but_no_other_trainers_flags(tmp_path):
    with study(tmp_path, trainer=None) as context:
        with pytest.raises(ToolError, match="output_dir is called out"):
            arms.resolve_arm(Arm("a", "gpt_bytes", {"output_dir": "x"}), context)
        arm = {"name": "a", "config": "gpt_bytes", "overrides": {"batch_size": 6}}
        preregistration.propose_plan(
            context, "eval/loss", "lower", [arm], seeds=[1, 2], stage="pilot"
        )
        plan = preregistration.read_plan(context.workspace, 1)
        assert facts._setting(context.workspace, plan, "a", "batch_size") == 6
