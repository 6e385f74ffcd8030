"""Resolves a plan's arms to full configs, run ids and launch commands.

An agent names a config that ships with jaxlab, one that the user chose, or its own
`written_program`, and fields to override. A run's id hashes everything that its results
depend on, so no run is repeated, in this study or in one that builds on it.
"""

import dataclasses
import functools
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jaxlab.research.experimentation import (
    added_settings,
    libraries,
    program_commands,
    program_files,
    program_inputs,
    program_schema,
    project_code,
    snapshots,
    virtualenvs,
    written_program,
)
from jaxlab.research.experimentation.environment import (
    import_prefix,
    passed_secrets,
    run_environment,
)
from jaxlab.research.experimentation.fingerprint import (
    CHECKOUT,
    LM_LOOP,
    TRAINER,
    code_fingerprint,
    library_versions,
    program_fingerprint,
)
from jaxlab.research.experimentation.program_schema import load_program
from jaxlab.research.patching import copies, outputs, patches, untracked
from jaxlab.research.storage.journal import canonical_json, hash_json
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.stored_plan import Resolution
from jaxlab.research.tool import Context
from jaxlab.research.types import Arm, ToolError
from jaxlab.system import package
from jaxlab.system.flags.synonyms import SYNONYMS

# Fields that a plan may not set: they choose a run's outputs, inputs and peers.
FORBIDDEN_FIELDS = re.compile(
    r"out|seed|store|engine|ray_address|profile|init(\..*)?|distributed(\..*)?"
    r"|health(\..*)?|data\.cache|data\.threads"
)
FIELD_LIMITS = {"steps": 10**7, "batch": 2**16, "length": 2**20, "accumulate": 2**12}
HOLDOUT_FRACTION = "evaluate.holdout_fraction"
_DRY_RUN_TIMEOUT_S = 120
"""A config is code, so resolving it may hang."""
_STDERR_TAIL_CHARS = 600
"""A failed dry run reports the end of its stderr, where a traceback has its error."""


def is_led_by_user(options: Mapping[str, Any]) -> bool:
    """Returns whether the verbs lead a study, and not the built-in agents."""
    return options.get("led_by") == "verbs"


def has_holdout(resolved: Mapping[str, Any], metric: str) -> bool:
    """Returns whether an arm can measure `metric` on data that no try has used."""
    config = resolved["config"]
    if config.get("type") == "Run":
        return metric == "eval/loss" and bool(
            config["evaluate"].get("holdout_fraction")
        )
    return "holdout" in resolved.get("program", {})


def has_rows(resolved: Mapping[str, Any], metric: str, on_holdout: bool) -> bool:
    """Returns whether an arm's runs must write `metric` for each evaluated row."""
    if not (program := resolved.get("program")):
        return on_holdout
    is_final = on_holdout or "holdout" not in program
    return is_final and "rows" in program and metric == program["metric"]


def plan_code_hash(plan: Resolution) -> str:
    """Returns a plan's `code_hash`, for today's code and the plan's environment."""
    code = _hash_code(plan)
    if "projects" in plan:  # without their paths, since a project may be moved
        code = hash_json({"code": code, "projects": sorted(plan["projects"].values())})
    if "environment" not in plan:
        return code
    return hash_json({"code": code, "environment": plan["environment"]})


def _hash_code(plan: Resolution) -> str:
    """Returns the hash of the code behind a plan's `trainer` and `resolved` arms."""
    trainer = Path(plan["trainer"])
    resolved = plan["resolved"].values()
    pinned = sorted({a["snapshot"]["hash"] for a in resolved if "snapshot" in a})
    live = [arm for arm in resolved if "snapshot" not in arm]
    if not pinned:
        return _hash_live_code(trainer, live)
    # The working tree may change; an installed jaxlab is outside the snapshot.
    versions = library_versions() | package.installed_versions(["jaxlab"])
    platforms = os.environ.get("JAX_PLATFORMS", "")
    code = {"snapshot": " ".join(pinned), "versions": versions, "on": platforms}
    if live:
        code["others"] = _hash_live_code(trainer, live)
    return hash_json(code)


def _hash_live_code(trainer: Path, resolved: Sequence[Mapping[str, Any]]) -> str:
    program_files = sorted({a["program"]["file"] for a in resolved if "program" in a})
    hashes = [program_fingerprint(load_program(Path(f))) for f in program_files]
    arms = [a for a in resolved if "program" not in a]
    if hashes and arms:
        hashes.append(_trainer_code_hash(trainer, arms))
    if hashes:
        return hash_json({"programs": hashes, "versions": library_versions()})
    return _trainer_code_hash(trainer, arms)


def _trainer_code_hash(trainer: Path, arms: Sequence[Mapping[str, Any]]) -> str:
    kinds = {arm["config"].get("type") for arm in arms}
    # Language models hash only their own loop, so other edits keep their runs valid.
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
    """Returns the settings with which a worker launches one run of an arm.

    They include `command`, `cwd` and, if the run's metrics need parsing, `reads`. If
    the arm has a snapshot, this also copies the snapshot to `folder/tree` for this run
    alone. A `score` command runs in the same copy as the training.

    Args:
        resolved: the arm, from `resolve_arm`.
        trainer: the training script, for an arm that is no external program.
        config: the run's config, including the seed.
        folder: the run's folder.
        tree: for an arm that has a model's patch and no snapshot, the read-only copy of
            the project with that patch.
    """
    program = dict(resolved.get("program", {}))
    if program and resolved.get("holdout"):
        program["score" if "score" in program else "words"] = program["holdout"]
    resolved = {**resolved, "program": program}
    inputs = []  # the paths that a sandbox lets the run read
    shared = {}
    if "snapshot" in resolved:
        tree = folder / "tree"
        inputs, shared = _fill_tree(resolved, config, tree)
        if "code" in resolved:
            name = Path(resolved["code"]).relative_to(resolved["snapshot"]["tree"])
            resolved["code"] = str(tree / name)
    elif tree and "written" not in resolved:
        inputs = untracked.link_untracked(Path(resolved["change"]["root"]), tree)
    elif program and "written" not in resolved:
        shared = _copy_given(load_program(Path(program["file"])), folder / "tree")
    launch = _launch_in_copy(resolved, trainer, config, folder, tree, inputs)
    if program and tree and "change" in resolved and "snapshot" in resolved:
        launch["guarded"] = program_inputs.list_guarded(resolved, tree)
    if score := program.get("score"):
        if tree and launch["in_place"]:
            stored = program_inputs.list_stored_outputs(resolved, tree)
            launch["replaced"] = dict.fromkeys(stored, "")
        scorer = {**resolved, "program": program | {"words": score}}
        code = None if "written" in resolved else tree  # that scorer is frozen
        launch["score"] = _launch_in_copy(scorer, trainer, config, folder, code, inputs)
    elif resolved.get("rescore"):
        launch |= _rescoring_spec(resolved, folder, tree)
    if program:
        needs_rows = has_rows(resolved, program["metric"], "holdout" in resolved)
        launch |= program_commands.locate_results(launch, program, needs_rows)
    return launch | {"shared": shared}


def _fill_tree(
    resolved: Mapping[str, Any], config: dict[str, Any], tree: Path
) -> tuple[list[Path], copies.Shared]:
    """Fills `tree` with a run's copy of the snapshot, with the arm's patch and inputs.

    Returns the paths outside `tree` that a sandbox must let the run read, and the
    inputs that it shares. The other arguments are those of `launch_spec`.
    """
    snapshot = resolved["snapshot"]
    repository = snapshots.open_repository(Workspace(tree.parents[2]), snapshot)
    repository.check_out(config.get("patch", "none"), tree)
    root = Path(snapshot["root"])
    if not resolved["program"]:
        # The trainer writes only to its run's folder, so it may read large files as
        # they are.
        names = untracked.list_inputs(root, [root] if "code" in resolved else [])
        small = {name for name in names if untracked.can_copy(root / name)}
        untracked.copy_inputs(root, tree, small)
        return untracked.link_untracked(root, tree), {}
    repository.make_checkout(tree)
    names = untracked.list_inputs(root, program_inputs.list_declared(resolved))
    shared = untracked.copy_inputs(root, tree, names, "sandboxed" in resolved)
    untracked.create_output_folders(root, tree)
    if "sandboxed" not in resolved:
        virtualenvs.relink_environments(tree, names, tree)
    environments = [
        root / name for name in names if untracked.is_virtualenv(root / name)
    ]
    return [*map(Path, shared), *environments, repository.path], shared


def _copy_given(program: program_schema.Program, tree: Path) -> copies.Shared:
    """Fills the folder in which a program outside git runs."""
    shutil.rmtree(tree, ignore_errors=True)
    tree.mkdir(parents=True)
    shared = {}
    for name in program_files.list_given(program):
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        shared |= copies.copy_input((program.path.parent / name).resolve(), tree / name)
    return shared


def _rescoring_spec(
    resolved: Mapping[str, Any], folder: Path, tree: Path | None
) -> dict[str, Any]:
    """Returns the `score` stage of a language model; see `jaxlab.inference.scoring`."""
    code = resolved.get("code", "")
    snapshot = resolved.get("snapshot")
    # The scorer runs the original code. Only its child, which computes the logits, runs
    # the arm's. Each gets an argv prefix that selects its code.
    scorer_prefix = []
    model_prefix = []
    if snapshot:
        repository = snapshots.open_repository(Workspace(folder.parents[1]), snapshot)
        original = snapshot | {"tree": str(repository.ensure_tree("none", []))}
        changed = snapshot | {"tree": str(tree)}
        searched = libraries.read_search_path(Path(snapshot["root"]))
        scorer_prefix = import_prefix(original, searched, is_program=False)
        model_prefix = import_prefix(changed, searched, is_program=False)
    elif tree:
        inputs = untracked.link_untracked(Path(resolved["change"]["root"]), tree)
        inputs.append(package.PACKAGE)
        if os.path.isabs(code):
            inputs.append(Path(code))
        inputs += _absolute_paths(resolved["config"])
        model_prefix = patches.sandboxed_command(
            command=[], tree=tree, folder=folder / "work", readable=inputs
        )

    run_module = package.jaxlab_command()[:-1]  # up to `-m`
    command = scorer_prefix + run_module + ["jaxlab.inference.scoring"]
    rows = None
    if "holdout" in resolved:
        command.append("--holdout")
        rows = {
            "path": str(folder / "blocks.json"),
            "metric": "eval/loss",
            "required": True,
        }
    command += [str(folder), code, *model_prefix]
    return {"score": {"command": command, "cwd": str(CHECKOUT)}, "rows": rows}


def _launch_in_copy(
    resolved: Mapping[str, Any],
    trainer: Path,
    config: dict[str, Any],
    folder: Path,
    tree: Path | None,
    inputs: Sequence[Path],
) -> dict[str, Any]:
    """Returns the launch settings of one command, which runs the code in `tree`.

    If the code has a model's patch, the command runs in the sandbox. It can then read
    `inputs`. It can write only to the run's own copy of the snapshot, or to the run's
    `work/` if the arm has no snapshot. With `tree` None, the command runs the original
    code. The other arguments are those of `launch_spec`.
    """
    if "written" in resolved:
        return written_program.launch_sandboxed(
            resolved["program"], config, folder, tree
        )
    project = resolved.get("snapshot") or resolved.get("change") or {"root": "/"}
    root = Path(project["root"])
    program = resolved.get("program")
    shared_tree = None if "snapshot" in resolved else tree
    is_sandboxed = shared_tree is not None or "sandboxed" in resolved
    readable = [*inputs, *_absolute_paths(config)]
    if program:
        launch, data = _launch_program(program, project, config, folder, tree)
        readable += data
    else:
        if shared_tree and trainer != TRAINER:  # jaxlab's is on PYTHONPATH
            trainer = shared_tree / trainer.relative_to(root)
        launch = _launch_trainer(resolved, trainer, folder, shared_tree)
        readable += [folder / "run.json", Path(resolved.get("code", os.devnull))]
    if tree is None:
        return launch

    copy = {"root": str(root), "tree": str(tree)}
    if program:
        words = program["words"]
        live_folder = _locate_file(program, project, root).parent
        folders = libraries.list_project_folders(live_folder / program["cwd"], root)
        pythons = libraries.find_pythons(words, folders)
        searched = [path for python in pythons for path in python.search_path]
        prefix = import_prefix(copy, searched, is_program=True)
        prefix += libraries.skip_uv_sync(words, folders)
        if not is_sandboxed:  # the sandbox lets it only read the user's environments
            layers = virtualenvs.redirect_variables(os.environ, tree)
            prefix += [f"{name}={value}" for name, value in layers.items()]
        readable += libraries.find_executables(words, folders)
        readable.append(root / "pyproject.toml")  # uv reads those around its project
        readable += [path for python in pythons for path in python.list_runtime_paths()]
    else:
        searched = libraries.read_search_path(root)
        prefix = import_prefix(copy, searched, is_program=trainer != TRAINER)
    command = [*prefix, *launch["command"]]
    if shared_tree:
        command = patches.sandboxed_command(command, tree, folder / "work", readable)
    elif "sandboxed" in resolved:
        (home := folder / "home").mkdir(exist_ok=True)
        command = patches.sandboxed_command(command, tree, home, readable, [tree])
    return launch | {"command": command, "sandboxed": is_sandboxed}


def _locate_file(
    program: Mapping[str, Any], project: Mapping[str, Any], tree: Path
) -> Path:
    """Returns the path of a program's TOML file in `tree`, the project or a copy."""
    original = project.get("tree", project["root"])
    return tree / Path(program["file"]).relative_to(original)


def _launch_program(
    program: dict[str, Any],
    project: Mapping[str, Any],
    config: dict[str, Any],
    folder: Path,
    tree: Path | None,
) -> tuple[dict[str, Any], list[Path]]:
    """Returns an external program's launch settings, and the paths of its data."""
    root = Path(project["root"])
    file = _locate_file(program, project, tree or root)
    live_folder = _locate_file(program, project, root).parent
    loaded = load_program(file)
    program_files.remove_stale_bytecode(loaded)
    program = program | {"file": str(file)}
    in_place = "hash" in project  # in a snapshot, it runs as it would by hand
    work = None if in_place else folder / "tree"
    launch = program_commands.program_launch_spec(program, config, folder, work)
    launch["in_place"] = in_place
    data = [live_folder / path for path in program_files.data_paths(loaded)]
    return launch, data


def _launch_trainer(
    resolved: Mapping[str, Any], trainer: Path, folder: Path, sandbox_tree: Path | None
) -> dict[str, Any]:
    """Returns a trainer's launch settings; `sandbox_tree` is its copy, if sandboxed."""
    command = [*trainer_command(trainer), str(folder / "run.json")]
    if "code" in resolved:
        command += ["--code", resolved["code"]]
    if sandbox_tree is None:
        return {"command": command + ["--out", str(folder)], "cwd": str(CHECKOUT)}
    # It can write only to `work/`, so the worker has to fetch the metrics from there.
    work = folder / "work"
    return {
        "command": command + ["--out", str(work)],
        "cwd": str(sandbox_tree),
        "reads": {"path": str(work / "metrics.jsonl"), "kind": "jsonl", "metric": ""},
    }


def _absolute_paths(config: object) -> list[Path]:
    """Returns the config's strings that are absolute paths."""
    if isinstance(config, dict):
        return [path for inner in config.values() for path in _absolute_paths(inner)]
    return [Path(config)] if isinstance(config, str) and os.path.isabs(config) else []


def _resolve_patched_arm(arm: Arm, context: Context) -> dict[str, Any]:
    settings = dict(arm.overrides)
    patch_id = str(settings.pop("patch"))
    workspace = context.workspace
    record_path = f"patches/{patch_id}.json"
    if not re.fullmatch(r"[0-9a-f]{12}", patch_id) or not workspace.exists(record_path):
        raise ToolError(
            f"arm {arm.name}: there is no patch {patch_id!r}; see propose_patch"
        )
    record = workspace.read_json(record_path)
    unpatched = dataclasses.replace(arm, overrides=settings)
    resolved = _resolve_in_copy(
        unpatched, context, patch_id, record.get("settings", {})
    )
    change = {"patch": patch_id} | {k: v for k, v in record.items() if k != "id"}
    if "snapshot" in resolved and not is_led_by_user(context.options):
        if "program" in resolved:
            resolved["sandboxed"] = True
        else:  # a model patches the trainer's project, and not the config's
            del resolved["snapshot"]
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
    Arms of a TOML program go to `program_commands.resolve_program_arm`. Raises
    `ToolError` if the config or a field is not allowed, or the trainer rejects it.
    """
    if "patch" in arm.overrides:
        resolved = _resolve_patched_arm(arm, context)
    else:
        resolved = _resolve_in_copy(arm, context, "none", {})
    if "program" in resolved:
        resolved["outputs"] = _list_outputs(resolved, context)
    return resolved


def _list_outputs(resolved: Mapping[str, Any], context: Context) -> list[str] | None:
    """Returns the patterns of what a snapshot's program writes, if they are known."""
    if not (snapshot := resolved.get("snapshot")):
        return None
    learned = outputs.list_baseline_patterns(context.events(), snapshot["root"])
    if is_led_by_user(context.options):  # `open` has recorded the declared ones too
        return learned
    program = load_program(Path(resolved["program"]["file"]))
    declared = program_files.list_outputs(program, Path(snapshot["tree"]))
    return sorted({*declared, *(learned or ())})


def _resolve_in_copy(
    arm: Arm, context: Context, patch: str, added: added_settings.Settings
) -> dict[str, Any]:
    """Resolves an arm from the study's snapshot of its project, if there is a snapshot.

    `patch` is the id of the arm's patch, or "none". `added` has the settings that the
    patch adds to the program or config, with their defaults.
    """
    path = config_path(arm.config, context)
    options = context.options
    is_program = path.suffix == ".toml"
    is_verb = is_led_by_user(options)
    is_jaxlabs = not is_program and not is_verb and path in shipped_configs()
    snapshot = None if is_jaxlabs else snapshots.find(context, path)
    prefix = []
    if snapshot:
        # Resolving a config executes it, which a model's code does only in a sandbox.
        version = patch if is_program or is_verb else "none"
        repository = snapshots.open_repository(context.workspace, snapshot)
        tree = repository.ensure_tree(version, options.get("protected", []))
        snapshot = snapshot | {"tree": str(tree)}
        path = tree / path.relative_to(snapshot["root"])
        if not is_program:  # a config may import or name ignored files
            untracked.link_untracked(Path(snapshot["root"]), tree)
            searched = libraries.read_search_path(Path(snapshot["root"]))
            prefix = import_prefix(snapshot, searched, is_program=False)
    if is_program:
        resolved = _resolve_program(arm, path, added, is_verb)
        # An earlier release's study may have found that its program needs this.
        if (snapshot or {}).get("out_is_cwd") or options.get("out_is_cwd"):
            resolved["program"]["out"] = "."
    else:
        others = {name: x for name, x in arm.overrides.items() if name not in added}
        without_added = dataclasses.replace(arm, overrides=others)
        resolved = _resolve_config(without_added, path, options, prefix)
        values = {name: arm.overrides.get(name, added[name]) for name in added}
        resolved["config"] = added_settings.add_to_config(resolved["config"], values)
    return resolved | {"snapshot": snapshot} if snapshot else resolved


def _resolve_program(
    arm: Arm, path: Path, added: added_settings.Settings, is_trusted: bool
) -> dict[str, Any]:
    program = load_program(path)
    if known := sorted(added.keys() & program.fields.keys()):
        raise ToolError(f"the patch adds {known[0]}, which {path.name} has already")
    program = dataclasses.replace(program, fields=program.fields | added)
    resolved = program_commands.resolve_program_arm(program, arm, is_trusted)
    if patches.is_written(path.parent):
        resolved["written"] = {"folder": patches.WRITTEN}
    return resolved


def _resolve_config(
    arm: Arm, path: Path, options: dict[str, Any], prefix: list[str]
) -> dict[str, Any]:
    if not path.is_file():
        raise ToolError(f"arm {arm.name}: there is no config {path}")
    command = [*prefix, *trainer_command(trainer_path(options)), str(path)]
    for name, value in arm.overrides.items():
        if not re.fullmatch(r"[a-z_][a-z0-9_]*(\.[a-z_][a-z0-9_]*)*", name):
            raise ToolError(f"arm {arm.name}: {name!r} is no name of a field")
        if FORBIDDEN_FIELDS.fullmatch(name):
            raise ToolError(f"arm {arm.name}: a plan may not set {name}")
        if name in SYNONYMS and trainer_path(options) == TRAINER:
            base = _resolve_config(Arm(arm.name, arm.config), path, options, prefix)
            if name not in base["config"]:  # the trainer would set another field
                field = SYNONYMS[name].replace("-", "_")
                raise ToolError(f"arm {arm.name}: the field {name} is called {field}")
        # Values become arguments of the trainer, where a flag could set any field.
        text = value if isinstance(value, str) else ""
        is_flag = text.startswith("-")
        is_path = "/" in text or ".." in text or text.startswith("~")
        is_forbidden = is_flag or (is_path and not is_led_by_user(options))
        if not isinstance(value, str | int | float | bool) or is_forbidden:
            raise ToolError(f"arm {arm.name}: a plan may not set {name} to {value!r}")
        if "[redacted]" in str(value):
            raise ToolError(
                f"arm {arm.name}: {name} has a secret variable's value; "
                "set it in the config"
            )
        command += to_flags(name, value)
    code = code_fingerprint(trainer_path(options)) + path.read_text()
    code += project_code.hash_scripts(path.parent)  # a config may import its siblings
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
    # The output folder does not affect the results, so it stays out of the run's id.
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
        timeout=_DRY_RUN_TIMEOUT_S,
    )
    if process.returncode != 0:
        raise ToolError(process.stderr.strip()[-_STDERR_TAIL_CHARS:])
    return process.stdout[process.stdout.index("{") :]


def forget_dry_runs() -> None:
    """Makes later calls resolve configs again, since their corpus may have changed."""
    _dry_run.cache_clear()


def config_path(name: str, context: Context) -> Path:
    """Returns a config's path. Configs are code, so only bundled or user-named ones."""
    if name == written_program.CONFIG and context.workspace.exists(name):
        return context.workspace.resolve(name)
    user_configs = context.options.get("configs", ())
    named = {str((CHECKOUT / str(path)).resolve()) for path in user_configs}
    path = (CHECKOUT / name).resolve()
    shipped = configs_by_name()
    if str(path) in named or path in shipped.values():
        return path
    stem = name.removeprefix("configs/").removesuffix(".py").removesuffix(".toml")
    if stem in shipped:
        return shipped[stem]
    available = ", ".join(n + p.suffix for n, p in shipped.items())
    raise ToolError(
        f"no config {name!r}: give configs/NAME.py, one of {available}; a person names "
        "others, and programs, by --compare FILE"
    )


def shipped_configs() -> list[Path]:
    """Returns the shipped configs and those in the checkout's configs/."""
    return list(dict.fromkeys(configs_by_name().values()))


def configs_by_name() -> dict[str, Path]:
    """Returns `shipped_configs` by name."""
    folder = CHECKOUT / "configs"
    programs = filter(program_schema.is_program_file, folder.glob("*.toml"))
    local = [*folder.glob("*.py"), *programs]
    by_name = {path.stem: path for path in sorted(local)}
    return package.shipped_configs() | by_name


def mentioned_files(text: str) -> list[str]:
    """Returns the absolute paths of the configs and programs that a text mentions.

    `fit.toml` and `mine.py` name files, and `fit` means fit.toml if that exists.
    """
    shipped = shipped_configs()
    paths = []
    for word in re.findall(r"[\w./-]{0,200}\w", text):
        path = Path(word)
        path = path if path.suffix in (".py", ".toml") else Path(f"{path}.toml")
        is_config = path.suffix == ".py" or program_schema.is_program_file(path)
        if is_config and path.is_file() and path.resolve() not in shipped:
            paths.append(str(path.resolve()))
    return list(dict.fromkeys(paths))


def to_flags(name: str, value: object) -> list[str]:
    """Returns the trainer's arguments that set a field."""
    if isinstance(value, bool):
        parents, _, leaf = name.rpartition(".")
        leaf = leaf if value else f"no-{leaf}"
        return [f"--{parents}.{leaf}" if parents else f"--{leaf}"]
    return [f"--{name}", str(value)]
