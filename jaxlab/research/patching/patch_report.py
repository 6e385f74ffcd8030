"""Describes a study's patches in the paper and in approval prompts."""

import os
from collections.abc import Iterator, Mapping
from typing import Any

from jaxlab.research.patching import patches
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import StoredPlan
from jaxlab.research.types import ToolError

PATCH_FIELDS = ("patch", "why", "files", "added", "removed", "tests")
"""The properties of a patch that a fact can state; "patch" is its hash."""


def patch_field(plan: StoredPlan, arm: str, field: str) -> str | int:
    """Returns one of the `PATCH_FIELDS` of an arm's patch, or raises `ToolError`."""
    change = plan["resolved"].get(arm, {}).get("change")
    if change is None or field not in PATCH_FIELDS:
        raise ToolError(f"arm {arm} has no changed code with {field!r}: {PATCH_FIELDS}")
    value = change[field]
    return ", ".join(value) or "none" if isinstance(value, list) else value


def patch_paragraphs(plan: StoredPlan, n: int) -> Iterator[str]:
    """Yields a paragraph for the paper about each patched arm."""
    for arm in _patched_arms(plan):
        fact = {name: f"{{fact:p{n}.change.{arm}.{name}}}" for name in PATCH_FIELDS}
        yield (
            f"The arm {{fact:p{n}.arm.{arm}}} runs changed code. In the words of the "
            f"patch: “{fact['why']}” Its hash is {fact['patch']}; it adds "
            f"{fact['added']} lines to {fact['files']} and removes {fact['removed']}. "
            f"Tests of the project that it passed: {fact['tests']}."
        )


def check_patches(workspace: Workspace, plan: StoredPlan, n: int) -> Iterator[str]:
    """Yields a finding for each modified patch file or patch that the paper omits."""
    source = "paper/paper.json"
    text = workspace.read_text(source) if workspace.exists(source) else ""
    for arm in _patched_arms(plan):
        patch_id = plan["resolved"][arm]["change"]["patch"]
        diff = os.fsdecode(workspace.read_bytes(f"patches/{patch_id}.patch"))
        if patches.patch_hash(diff) != patch_id:
            yield f"patches/{patch_id}.patch was changed after it was tested"
        for name in ("patch", "why"):
            if f"{{fact:p{n}.change.{arm}.{name}}}" not in text:
                yield f"the paper does not say {{fact:p{n}.change.{arm}.{name}}}"


def _patched_arms(plan: StoredPlan) -> list[str]:
    return [arm for arm, resolved in plan["resolved"].items() if "change" in resolved]


def format_for_approval(
    workspace: Workspace, tool: str, args: Mapping[str, Any]
) -> str:
    """Formats a tool call's multi-line arguments and patches in full, for approval."""
    lines = [f"{k}:\n{v}" for k, v in args.items() if isinstance(v, str) and "\n" in v]
    for edit in args.get("edits") or ():
        file, old, new = (str(edit.get(k, "")) for k in ("file", "old", "new"))
        lines.append(f"{file}\n{_prefix_lines('-', old)}{_prefix_lines('+', new)}")
    path = f"plans/{args.get('plan')}.json"
    if tool == "run_plan" and workspace.exists(path):
        lines += format_patches(workspace, workspace.read_json(path))
    return "\n".join(lines)


def format_patches(workspace: Workspace, plan: StoredPlan) -> Iterator[str]:
    """Yields the full diff of each patch, under the names of the arms that run it."""
    headers: dict[str, str] = {}
    for arm in _patched_arms(plan):
        path = f"patches/{plan['resolved'][arm]['change']['patch']}.patch"
        headers[path] = (
            headers.get(path, "") + f"arm {arm} runs the code with {path}:\n"
        )
    for path, header in headers.items():
        yield header + workspace.read_text(path)


def _prefix_lines(sign: str, text: str) -> str:
    return "".join(f"{sign}{line}\n" for line in text.splitlines())
