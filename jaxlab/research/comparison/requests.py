"""Describes all that the runs of a comparison can see, as a study records it.

Two comparisons with equal requests are the same test, whatever their commits are.
"""

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jaxlab.research.comparison import code_hashes
from jaxlab.research.comparison.clones import Clone
from jaxlab.research.experimentation import (
    arms,
    input_hashes,
    program_inputs,
    runtime,
    snapshots,
)
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.patching import outputs, patches, working_tree
from jaxlab.research.patching.repository import BASE, Entries, Repository
from jaxlab.research.statistics.attempts import arm_name
from jaxlab.research.storage.journal import hash_json
from jaxlab.research.stored_plan import Resolution
from jaxlab.research.tool import Context
from jaxlab.research.types import Arm, ToolError

Json = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class Request:
    """A comparison, without what cannot affect its runs. It is stored as JSON."""

    config: str
    base_code: str
    head_code: str
    settings: Json
    """The defaults of `[fields]` that HEAD changes."""
    looks: list[int]
    secrets: list[str]
    """The names of the secret variables that runs receive."""
    environment: dict[str, str]
    """The libraries and variables, from `runtime.read_environment`."""
    data: input_hashes.Hashes

    @property
    def has_change(self) -> bool:
        """Whether the two trees differ in anything that can affect a run."""
        return self.base_code != self.head_code or bool(self.settings)

    @property
    def seed_key(self) -> str:
        """The hash of the test's design, from which its seeds are drawn.

        A job that has no stored verdict thus repeats a test, and gets no second draw.
        """
        design = [self.config, self.base_code, self.head_code, self.settings]
        return hash_json([*design, self.looks])

    def list_changes(self, old: "Request", with_shared: bool = True) -> list[str]:
        """Returns the inputs, libraries and variables that differ from `old`'s.

        `with_shared` includes the large inputs, to which a run may have written.
        """
        changes = input_hashes.list_changes(old.environment, self.environment)
        changes += sorted(set(old.secrets) ^ set(self.secrets))
        changes += input_hashes.list_changes(old.data["copied"], self.data["copied"])
        if with_shared:
            changes += input_hashes.list_changes(
                old.data["shared"], self.data["shared"]
            )
        return changes


@dataclasses.dataclass(frozen=True)
class Inspection:
    """The result of inspecting both trees, before any run."""

    request: Request
    left_out: list[str]
    """The files that the merge changes, but that runs get from BASE or the checkout."""
    snapshot: str
    """The hash of BASE's files, as a study's plans record it."""


def inspect_trees(context: Context, clone: Clone, looks: list[int]) -> Inspection:
    """Compares the merge with BASE, which the unused study `context` has stored."""
    if "snapshot" not in context.options:
        raise ToolError(f"git ignores {clone.config}; commit it, so that runs get it")
    resolved = _resolve_base(context)
    plan: Resolution = {"trainer": "", "resolved": {arm_name(0): resolved}}
    environment = runtime.read_environment(context, plan)
    data = program_inputs.hash_data(resolved)
    repository = Repository(context.workspace)
    base = _read_files(
        context.workspace.root / patches.SNAPSHOT, repository.read_tree(BASE)
    )

    settings = clone.check_out_merge(load_program(clone.root / clone.config))
    protected = context.options["protected"]
    patterns = outputs.list_patterns(context.events())
    changes, _ = working_tree.read_changes(
        repository, clone.root, protected, str(settings), patterns
    )
    head = {name: file for name, file in base.items() if name not in changes}
    head |= _read_files(clone.root, changes)
    config = clone.check_out_base().path

    paths = program_inputs.list_data(config, config.parent)
    data_files = snapshots.select_data([*base, *head], clone.root, paths)
    request = Request(
        config=str(clone.config),
        base_code=code_hashes.hash_tree(base, data_files),
        head_code=code_hashes.hash_tree(head, data_files),
        settings=settings,
        looks=looks,
        secrets=sorted(context.options["pass_env"]),
        environment=environment,
        data=data,
    )
    left_out = [name for name in clone.list_changed() if name not in changes]
    return Inspection(request, left_out, context.options["snapshot"]["hash"])


def update_shared(context: Context, request: Request) -> Request:
    """Returns a request with the large inputs as its runs have left them."""
    shared = program_inputs.hash_data(_resolve_base(context))["shared"]
    return dataclasses.replace(request, data=request.data | {"shared": shared})


def _resolve_base(context: Context) -> Json:
    config = context.options["baseline"]["config"]
    return arms.resolve_arm(Arm(arm_name(0), config), context)


def _read_files(root: Path, entries: Entries) -> Mapping[str, code_hashes.File]:
    """Describes the files of `entries` in `root`, without the removed ones."""
    return {
        name: code_hashes.read_file(root / name, entry)
        for name, entry in entries.items()
        if entry
    }
