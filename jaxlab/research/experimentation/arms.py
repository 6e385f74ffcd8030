"""Resolves a plan's arms to full configs, run ids and launch commands.

An agent supplies no code here: it names a config that ships with jaxlab or that the
user chose, and fields to override. A run's id hashes everything that its results depend
on, so no run is repeated, in this study or in one that builds on it.
"""

import dataclasses
import functools
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research.config_names import unlisted_configs
from jaxlab.research.experimentation import external_programs
from jaxlab.research.experimentation.environment import passed_secrets, run_environment
from jaxlab.research.experimentation.fingerprint import (
    CHECKOUT,
    LM_LOOP,
    TRAINER,
    code_fingerprint,
    library_versions,
)
from jaxlab.research.patching import patches, snapshots, untracked
from jaxlab.research.storage.journal import canonical_json, hash_json
from jaxlab.research.tool import Context
from jaxlab.research.types import Arm, ToolError
from jaxlab.system import package

# Fields that a plan may not set: they choose a run's outputs, inputs and peers.
FORBIDDEN_FIELDS = re.compile(
    r"out|seed|store|engine|ray_address|profile|init(\..*)?|distributed(\..*)?"
    r"|health(\..*)?|data\.cache|data\.threads"
)
FIELD_LIMITS = {"steps": 10**7, "batch": 2**16, "length": 2**20, "accumulate": 2**12}


def plan_code_hash(plan: dict[str, Any]) -> str:
    """Returns the hash of the code behind a plan's `trainer` and `resolved` arms."""
    trainer, resolved = Path(plan["trainer"]), plan["resolved"].values()
    if pinned := [a["snapshot"]["hash"] for a in resolved if "snapshot" in a]:
        # The working tree may change; an installed jaxlab is outside the snapshot.
        versions = library_versions() | package.installed_versions(["jaxlab"])
        platforms = os.environ.get("JAX_PLATFORMS", "")
        return hash_json({"snapshot": pinned[0], "versions": versions, "on": platforms})
    program_files = sorted({a["program"]["file"] for a in resolved if "program" in a})
    hashes = [external_programs.program_fingerprint(Path(f)) for f in program_files]
    arms = [a for a in resolved if "program" not in a]
    if hashes and arms:
        hashes.append(_trainer_code_hash(trainer, arms))
    if hashes:
        return hash_json({"programs": hashes, "versions": library_versions()})
    return _trainer_code_hash(trainer, arms)


def _trainer_code_hash(trainer: Path, arms: Sequence[Mapping[str, Any]]) -> str:
    kinds = {arm["config"].get("type") for arm in arms}
    only_lm = (trainer, kinds) == (TRAINER, {"Run"})
    code = code_fingerprint(LM_LOOP if only_lm else trainer)
    user_files = sorted({Path(arm["code"]) for arm in arms if "code" in arm})
    texts = [path.read_text() if path.is_file() else "" for path in user_files]
    return hash_json({"code": code, "own": texts}) if user_files else code


def run_id(spec: dict[str, Any]) -> str:
    """Returns a run's id: 16 hex digits of the SHA-256 of its config, code and data."""
    return hash_json({k: spec[k] for k in ("config", "code_hash", "data")})[:16]


def trainer_path(options: dict[str, Any]) -> Path:
    """Returns the training script: option `trainer`, or else jaxlab's own."""
    return Path(options.get("trainer") or TRAINER).resolve()


def trainer_command(trainer: Path) -> list[str]:
    """Returns the command that starts a trainer, with unbuffered output."""
    if trainer == TRAINER:
        return package.jaxlab_command("train")
    return [sys.executable, "-u", str(trainer)]


def launch_spec(
    resolved: Mapping[str, Any],
    trainer: Path,
    config: dict[str, Any],
    folder: Path,
    tree: Path | None = None,
) -> dict[str, Any]:
    """Returns a run's `command`, `cwd` and, if its metrics need parsing, `reads`.

    `resolved` comes from `resolve_arm`, `config` includes the seed, and `tree` is the
    patched copy of the project, if the arm has a patch.
    """
    tree = Path(resolved["snapshot"]["tree"]) if "snapshot" in resolved else tree
    launch = _launch_in_copy(resolved, trainer, config, folder, tree)
    if score := resolved.get("program", {}).get("score"):
        if "snapshot" in resolved:
            tree = folder.parent.parent / patches.SNAPSHOT
        elif tree and not (tree := tree.with_name(f"{tree.name}-base")).exists():
            patches.make_tree(Path(resolved["change"]["root"]), "", tree)
        scorer = {**resolved, "program": resolved["program"] | {"words": score}}
        launch["score"] = _launch_in_copy(scorer, trainer, config, folder, tree)
    elif resolved.get("rescore"):
        changed, base = resolved["snapshot"], folder.parent.parent / patches.SNAPSHOT
        script = package.PACKAGE / "inference/scoring.py"
        command = snapshots.import_prefix(changed | {"tree": str(base)}, False)
        command += [sys.executable, str(script), str(folder), resolved.get("code", "")]
        command += snapshots.import_prefix(changed, False)
        launch["score"] = {"command": command, "cwd": str(CHECKOUT)}
    return launch


def _launch_in_copy(
    resolved: Mapping[str, Any],
    trainer: Path,
    config: dict[str, Any],
    folder: Path,
    tree: Path | None,
) -> dict[str, Any]:
    """Returns the launch settings of one command, which runs the code in `tree`.

    A model's patch is sandboxed to write only to `work/`; the user's snapshot is not.
    """
    project = resolved.get("snapshot") or resolved.get("change") or {"root": "/"}
    root, work = Path(project["root"]), folder / "work"
    sandboxed = tree is not None and "snapshot" not in resolved
    inputs = untracked.link_untracked(root, tree) if tree else []
    if program := resolved.get("program"):
        name = Path(program["file"]).relative_to(project.get("tree", root))
        file, live = (tree or root) / name, (root / name).parent
        program = program | {"file": str(file)}
        external_programs.remove_stale_bytecode(file)
        launch = external_programs.program_launch_spec(program, config, folder)
        launch["links"] = (
            {} if program["cwd"] else external_programs.input_links(file, live)
        )
        inputs += [live / path for path in external_programs.data_paths(file)]
    else:
        if tree and sandboxed and trainer != TRAINER:  # jaxlab's is on PYTHONPATH
            trainer = tree / trainer.relative_to(root)
        command = [*trainer_command(trainer), str(folder / "run.json")]
        command += ["--code", resolved["code"]] if "code" in resolved else []
        inputs += [folder / "run.json", Path(resolved.get("code", os.devnull))]
        command += ["--out", str(work if sandboxed else folder)]
        launch = {"command": command, "cwd": str(tree if sandboxed else CHECKOUT)}
        if sandboxed:
            metrics = str(work / "metrics.jsonl")
            launch["reads"] = {"path": metrics, "kind": "jsonl", "metric": ""}
    if tree is None:
        return launch
    is_script = bool(program) or trainer != TRAINER
    prefix = snapshots.import_prefix({"root": str(root), "tree": str(tree)}, is_script)
    command = [*prefix, *launch["command"]]
    if sandboxed:
        inputs += [Path(v) for v in _iter_strings(config) if os.path.isabs(v)]
        command = patches.sandboxed_command(command, tree, work, inputs)
    return launch | {"command": command, "sandboxed": sandboxed}


def _iter_strings(value: object) -> Iterator[str]:
    if isinstance(value, dict):
        for inner in value.values():
            yield from _iter_strings(inner)
    elif isinstance(value, str):
        yield value


def _resolve_patched_arm(arm: Arm, context: Context) -> dict[str, Any]:
    settings = dict(arm.overrides)
    patch_id, workspace = str(settings.pop("patch")), context.workspace
    record_path = f"patches/{patch_id}.json"
    if not re.fullmatch(r"[0-9a-f]{12}", patch_id) or not workspace.exists(record_path):
        raise ToolError(
            f"arm {arm.name}: there is no patch {patch_id!r}; see propose_patch"
        )
    record = workspace.read_json(record_path)
    unpatched = dataclasses.replace(arm, overrides=settings)
    resolved = _resolve_in_copy(unpatched, context, patch_id)
    change = {"patch": patch_id} | {k: v for k, v in record.items() if k != "id"}
    if "snapshot" in resolved:
        change["root"] = resolved["snapshot"]["root"]
    else:
        file = resolved.get("program", {}).get("file") or trainer_path(context.options)
        change["root"] = str(patches.repository_root(Path(file)))
    config = resolved["config"] | {"patch": patch_id}
    return resolved | {"config": config, "change": change}


def resolve_arm(arm: Arm, context: Context) -> dict[str, Any]:
    """Resolves an arm to its full `config` and `data` by a dry run of the trainer.

    If the config's model or optimizer is defined outside jaxlab, `code` is its file.
    Arms of a TOML program go to `external_programs.resolve_program_arm`. Raises
    `ToolError` if the config or a field is not allowed, or the trainer rejects it.
    """
    if "patch" in arm.overrides:
        return _resolve_patched_arm(arm, context)
    return _resolve_in_copy(arm, context, "")


def _resolve_in_copy(arm: Arm, context: Context, patch: str) -> dict[str, Any]:
    """Resolves an arm in the study's snapshot with `patch`, if the study has one."""
    path, options = config_path(arm.config, context), context.options
    if "snapshot" not in options:
        return _resolve_config(arm, path, options, [])
    base, root = context.workspace.root / patches.SNAPSHOT, options["snapshot"]["root"]
    tree = patches.ensure_tree(context.workspace, patch, base, "") if patch else base
    snapshot, name = options["snapshot"] | {"tree": str(tree)}, path.relative_to(root)
    untracked.link_untracked(Path(root), tree)
    prefix = snapshots.import_prefix(snapshot, is_program=False)
    return _resolve_config(arm, tree / name, options, prefix) | {"snapshot": snapshot}


def _resolve_config(
    arm: Arm, path: Path, options: dict[str, Any], prefix: list[str]
) -> dict[str, Any]:
    if path.suffix == ".toml":
        return external_programs.resolve_program_arm(path, arm)
    command = [*prefix, *trainer_command(trainer_path(options)), str(path)]
    for name, value in arm.overrides.items():
        if not re.fullmatch(r"[a-z_][a-z0-9_]*(\.[a-z_][a-z0-9_]*)*", name):
            raise ToolError(f"arm {arm.name}: {name!r} is no name of a field")
        if FORBIDDEN_FIELDS.fullmatch(name):
            raise ToolError(f"arm {arm.name}: a plan may not set {name}")
        if not isinstance(value, str | int | float | bool) or _is_path(name, value):
            raise ToolError(f"arm {arm.name}: a plan may not set {name} to {value!r}")
        command += _to_flags(name, value)
    code = code_fingerprint(trainer_path(options)) + path.read_text()
    try:
        resolved = json.loads(_dry_run(tuple(command), code, passed_secrets(options)))
    except ToolError as error:
        raise ToolError(f"arm {arm.name}: {error}") from None
    config = resolved["config"]
    if "seed" not in config:
        raise ToolError(f"arm {arm.name}: {arm.config} has no seed to vary")
    for name, limit in FIELD_LIMITS.items():
        if name in config and not 0 < config[name] <= limit:
            raise ToolError(f"arm {arm.name}: {name} {config[name]}, at most {limit}")
    config.pop("out", None)
    if '"file":' in canonical_json(config):  # the config names a class outside jaxlab
        resolved["code"] = str(path)
    return resolved


@functools.lru_cache(64)
def _dry_run(command: tuple[str, ...], code: str, secrets: tuple[str, ...]) -> str:
    """Returns a trainer's resolved config as JSON; `code` is only a cache key."""
    process = subprocess.run(
        [*command, "--dry-run"],
        capture_output=True,
        text=True,
        cwd=CHECKOUT,
        env=run_environment({"pass_env": secrets}),
        stdin=subprocess.DEVNULL,
        timeout=120,
    )
    if process.returncode != 0:
        raise ToolError(process.stderr.strip()[-600:])
    return process.stdout[process.stdout.index("{") :]


def config_path(name: str, context: Context) -> Path:
    """Returns a config's path. Configs are code, so only bundled or user-named ones."""
    user_configs = context.options.get("configs", ())
    named = {str((CHECKOUT / str(path)).resolve()) for path in user_configs}
    path = (CHECKOUT / name).resolve()
    shipped = {p.stem: p for p in shipped_configs()}
    if str(path) in named or path in shipped.values():
        return path
    stem = name.removeprefix("configs/").removesuffix(".py").removesuffix(".toml")
    if stem in shipped:
        return shipped[stem]
    unlisted = unlisted_configs(context.options)
    available = ", ".join(p.name for p in shipped.values() if p.stem not in unlisted)
    raise ToolError(
        f"no config {name!r}: give configs/NAME.py, one of {available}; a person names "
        "others, and programs, by --compare FILE"
    )


def shipped_configs() -> list[Path]:
    """Returns the shipped configs and those in the checkout's configs/."""
    folder = CHECKOUT / "configs"
    programs = filter(external_programs.is_program_file, folder.glob("*.toml"))
    local = [*folder.glob("*.py"), *programs]
    by_name = {path.stem: path for path in sorted(local)}
    return list((package.shipped_configs() | by_name).values())


def mentioned_files(text: str) -> list[str]:
    """Returns the absolute paths of the configs and programs that a text mentions.

    `fit.toml` and `mine.py` name files, and `fit` means fit.toml if that exists.
    """
    shipped, paths = shipped_configs(), []
    for word in re.findall(r"[\w./-]{0,200}\w", text):
        path = Path(word)
        path = path if path.suffix in (".py", ".toml") else Path(f"{path}.toml")
        is_config = path.suffix == ".py" or external_programs.is_program_file(path)
        if is_config and path.is_file() and path.resolve() not in shipped:
            paths.append(str(path.resolve()))
    return list(dict.fromkeys(paths))


def _to_flags(name: str, value: object) -> list[str]:
    if isinstance(value, bool):
        parents, _, leaf = name.rpartition(".")
        leaf = leaf if value else f"no-{leaf}"
        return [f"--{parents}.{leaf}" if parents else f"--{leaf}"]
    return [f"--{name}", str(value)]


def _is_path(name: str, value: object) -> bool:
    """Returns whether a value could be taken for a file path or a flag."""
    return isinstance(value, str) and (
        "/" in value or ".." in value or value.startswith(("~", "-"))
    )
