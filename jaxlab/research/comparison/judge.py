"""Implements `compare`: runs BASE and the merge on the same seeds, and tests them.

comparisons.jsonl       the account of alpha, whose lock a comparison holds
scratch-*/              the two trees, while a comparison runs
unfinished-KEY/         the runs of a comparison that can be resumed
finished-*/             the logs and the scores of one that has ended
"""

import contextlib
import dataclasses
import os
import random
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

from jaxlab.errors import ConfigError
from jaxlab.research.comparison import merge, own_defaults, results, sides
from jaxlab.research.comparison.account import Account
from jaxlab.research.comparison.runs import Runner, name_run
from jaxlab.research.comparison.sides import Side
from jaxlab.research.experimentation import input_hashes, program_inputs, runtime
from jaxlab.research.statistics import alpha_spending, analysis, hypothesis_tests
from jaxlab.research.storage.journal import Journal, hash_json, open_journal
from jaxlab.research.storage.workspace import Workspace, hide_from_git
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.types import Json, ToolError
from jaxlab.system import logs
from jaxlab.system.files import normalize_path

logger = logs.get_logger(__name__)
_METRIC = re.compile(rb"^metric *=", re.MULTILINE)
_MARKER = "made-by-jaxlab-compare"
"""The file without which a folder is not deleted."""


@dataclasses.dataclass(frozen=True)
class Request:
    """The arguments of `verbs.compare` that decide a test."""

    base: str
    head: str
    looks: list[int]
    require: str
    options: Json


def compare(
    request: Request, config: str, workspace: str, check_cancelled: Callable[[], None]
) -> Json:
    """Returns the result of `verbs.compare`; `ToolError` if a side cannot be run."""
    file = _find_config(config)
    checkout = Path(merge.run_git(file.parent, "rev-parse", "--show-toplevel"))
    commits = [merge.resolve_commit(checkout, x) for x in (request.base, request.head)]
    if commits[0] == commits[1]:
        names = f"{request.base} and {request.head}"
        raise ConfigError(f"{names} are one commit; commit your change")
    git = checkout / merge.run_git(checkout, "rev-parse", "--git-common-dir")
    folder = normalize_path(workspace or git / "jaxlab-compare").resolve()
    if not folder.exists():
        folder.mkdir(parents=True)
        hide_from_git(folder)
    with (
        open_journal(folder / "comparisons.jsonl") as journal,
        _open_scratch(folder) as scratch,
        _forget_repository(checkout),
    ):
        clone = scratch / "clone"
        trees = merge.clone_and_merge(checkout, commits[0], commits[1], clone)
        pair = sides.prepare_sides(checkout, file.relative_to(checkout), clone, trees)
        options = request.options | {"configs": [str(file)]}
        runner = Runner(Workspace(folder), checkout, options, check_cancelled)
        diff = merge.run_git(clone, "diff-tree", "-p", trees.base, trees.merged)
        result = _judge(request, journal, runner, trees, pair, diff)
        result["warnings"] += results.list_warnings(
            checkout, clone, trees, pair, result["own_defaults"]
        )
    return result


def _find_config(config: str) -> Path:
    """Returns a program's TOML file; for "", the only one in the working directory."""
    files = [normalize_path(config)]
    if not config:
        files = [f for f in Path().glob("*.toml") if _METRIC.search(f.read_bytes())]
    elif files[0].suffix == ".toml" and not files[0].is_file():
        raise ConfigError(f"there is no TOML file {config}; check its path")
    if len(files) != 1 or files[0].suffix != ".toml" or not files[0].is_file():
        cause = f"{config} is no TOML file; " if config else ""
        raise ConfigError(
            f"{cause}name your program's TOML file, as in compare A B fit.toml"
        )
    return files[0].resolve()


@contextlib.contextmanager
def _open_scratch(folder: Path) -> Iterator[Path]:
    """Yields a temporary folder, after removing those of killed comparisons."""
    for marker in folder.glob(f"scratch-*/{_MARKER}"):
        shutil.rmtree(marker.parent, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix="scratch-", dir=folder) as scratch:
        Path(scratch, _MARKER).touch()
        yield Path(scratch)


@contextlib.contextmanager
def _forget_repository(checkout: Path) -> Iterator[None]:
    """Unsets the variables that, in a git hook, name the user's repository."""
    names = merge.run_git(checkout, "rev-parse", "--local-env-vars").split()
    names = [name for name in names if name in os.environ and "CONFIG_" not in name]
    hidden = {name: os.environ.pop(name) for name in names}
    try:
        yield
    finally:
        os.environ.update(hidden)


def _judge(
    request: Request,
    journal: Journal,
    runner: Runner,
    trees: merge.Trees,
    pair: tuple[Side, Side],
    diff: str,
) -> Json:
    """Runs or resumes a test in a folder of its own, and returns its result."""
    base = pair[0]
    config = base.program.path.relative_to(base.root)
    design = hash_json([str(config), trees.base_tree, trees.merged_tree, request.looks])
    account = None
    alpha = alpha_spending.default_alpha(alpha_spending.total_alpha({}))
    draw = 0
    if request.require == "better":
        account = Account(journal, [str(config.parent), base.program.holdout])
        alpha = account.grant_alpha(design)
        draw = account.count_earlier(design)
    # Rerunning a check, or pushing another commit to its branch, draws no other seeds.
    rng = random.Random(f"{trees.base_tree} {draw}")
    seeds = rng.sample(hypothesis_tests.FRESH_SEEDS, request.looks[-1])
    plan = _plan_test(runner, pair, seeds, request.looks, alpha)

    key = [design, seeds, plan.get("environment"), request.options["pass_env"]]
    key += [_hash_inputs(runner.checkout, side) for side in pair]
    folder = runner.workspace.root / f"unfinished-{hash_json(key)[:16]}"
    finished = folder.with_name(f"finished-{time.time_ns()}")
    folder.mkdir(exist_ok=True)
    runner = dataclasses.replace(runner, workspace=Workspace(folder))

    def record(spent: float) -> None:
        if account:
            account.record(design, alpha, spent)

    try:
        pair = _prepare_runs(runner, plan, pair)
        pair, omitted = own_defaults.omit_repeated_fields(runner, pair, diff, seeds[0])
        result = _run_test(runner, plan, pair, record)
    except ToolError as error:
        folder.rename(finished)
        message = str(error).replace(str(folder), str(finished))
        raise ToolError(message + _explain_failure(runner.checkout, pair)) from None
    folder.rename(finished)
    result |= {
        "alpha_left": account.find_alpha_left() if account else None,
        "folder": str(finished),
        "own_defaults": omitted,
    }
    return results.complete(result, trees, pair, request.require)


def _plan_test(
    runner: Runner,
    pair: tuple[Side, Side],
    seeds: list[int],
    looks: list[int],
    alpha: float,
) -> StoredPlan:
    """Returns the parts of a plan that `statistics.analysis` reads."""
    program = pair[0].program
    weights = {"head": 1.0, "base": -1.0}
    plan: Any = {
        "metric": program.metric,
        "direction": program.direction,
        "resolved": {side.name: side.resolve(runner.checkout) for side in pair},
        "runs": {side.name: [name_run(side, seed) for seed in seeds] for side in pair},
        "comparisons": [{"name": "test", "weights": weights, "scale": "linear"}],
        "seeds": seeds,
        "looks": looks,
        "staged": len(looks) > 1,
        "alpha": alpha,
        "test": "t",
        "min_effect": 0.0,
        "rows": bool(program.rows),
        "rules": hypothesis_tests.RULES,
    }
    if program.holdout:
        plan["holdout"] = 1
    plan["environment"] = runtime.read_environment(runner.options, plan)
    return cast(StoredPlan, plan)


def _hash_inputs(checkout: Path, side: Side) -> input_hashes.Hashes:
    """Hashes the data that a side gets from the user."""
    live = checkout / side.program.path.parent.relative_to(side.root)
    data = program_inputs.list_data(side.program, live)
    outside = [path for path in data if not path.is_relative_to(checkout)]
    return input_hashes.hash_inputs(checkout, side.inputs, outside)


def _prepare_runs(
    runner: Runner, plan: StoredPlan, pair: tuple[Side, Side]
) -> tuple[Side, Side]:
    """Sets up both sides, and learns from BASE's first run which files are outputs.

    The user's own run may have left such files, and git may store some. Neither side
    may resume from them, or be scored by them.
    """
    base, head = map(runner.set_up, pair)
    runtime.check_libraries(runner.options, plan)
    looks = plan["looks"]
    budget = f"the test takes {looks[0]} seeds, or {2 * looks[0]} runs"
    if len(looks) > 1:
        budget += f", and up to {looks[-1]} seeds while more can decide"
    logger.info(budget)
    first = base, plan["seeds"][0]
    runner.run_all([first])
    record = f"runs/{name_run(*first)}/outputs.json"
    if not runner.workspace.exists("outputs.json"):  # else the comparison is resumed
        runner.workspace.write_json("outputs.json", runner.workspace.read_json(record))
    written = runner.workspace.read_json("outputs.json")
    if sides.remove_leftovers([base, head], written):
        shutil.rmtree(runner.workspace.root / Path(record).parent)
    if not base.program.score:
        return base, head
    # The scorer gets an output only if the run has written it.
    stale = dict.fromkeys(sides.omit_data(base, written), "")
    base, head = (
        dataclasses.replace(x, replaced=x.replaced | stale) for x in (base, head)
    )
    return base, head


def _run_test(
    runner: Runner,
    plan: StoredPlan,
    pair: tuple[Side, Side],
    record: Callable[[float], None],
) -> Json:
    """Adds seeds until the test is over; `record` receives the alpha that it spends."""
    workspace = runner.workspace

    def run_seeds(count: int) -> None:
        runner.run_all([(side, x) for x in plan["seeds"][:count] for side in pair])
        runtime.check_libraries(runner.options, plan)
        if mismatch := analysis.describe_row_mismatch(workspace, plan):
            raise ToolError(mismatch)

    # A single number, such as a count of errors, can tie by chance.
    count = min(2 if plan.get("rows") else 3, plan["looks"][0])
    run_seeds(count)
    if results.are_identical(workspace, plan, count):
        return results.describe_identical(workspace, plan, count)
    for look, count in enumerate(plan["looks"]):
        run_seeds(count)
        results.check_testable(workspace, plan)
        taken = [*range(look + 1)]
        (verdict,) = analysis.compute_verdicts(workspace, plan, taken).values()
        record(alpha_spending.reserved_alpha(workspace, plan))
        if look == len(plan["looks"]) - 1 or analysis.is_over([verdict]):
            return results.describe_test(workspace, plan, verdict, count)
    raise AssertionError("a plan has at least one look")


def _explain_failure(checkout: Path, pair: tuple[Side, Side]) -> str:
    """Returns the ways in which the runs differ from the user's own, if any."""
    notes = [results.describe_withheld(checkout, pair[0])]
    if names := results.list_left_out(pair[1]):
        notes.append(f"HEAD is scored with BASE's {', '.join(names[:5])}")
    return "".join(f" ({note})" for note in notes if note)
