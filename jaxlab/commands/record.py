"""Records demonstrations: you solve problems in your browser, and training clones them.

jaxlab record my_config.py                     # prints the address of the page
jaxlab record my_config.py --episodes 3 --tasks email staff
jaxlab record my_config.py --list
jaxlab record my_config.py --show NAME
jaxlab record my_config.py --delete NAME

Other flags override the config, as in `jaxlab train`; --cloning.recordings FOLDER sets
the folder. Rerun the command to resume.
"""

import dataclasses
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from jaxlab import config
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl.config import RLRun, normalize_out, resolve_defaults, validate
from jaxlab.rl.envs.desktop.osworld_tasks import expand_tasks
from jaxlab.rl.stored_settings import adopt_stored_settings, pin_hub_models
from jaxlab.system.flags import parse_options, program_name


@dataclass(frozen=True)
class Options:
    """The options of `jaxlab record CONFIG`."""

    episodes: int = 5
    """successful recordings that each task should have"""
    tasks: tuple[str, ...] = ()
    """tasks to record; empty: all of envs.tasks"""
    port: int = 0
    """port of the page on 127.0.0.1; 0: any free port"""
    list: bool = False
    """print the recordings, and exit"""
    show: tuple[str, ...] = ()
    """print the actions of the named recordings, and exit"""
    delete: tuple[str, ...] = ()
    """delete the named recordings, and exit"""
    from_dashboard: bool = False
    """save the episodes that were solved by Take over in the run --out as recordings,
    and exit"""


def main(arguments: list[str]) -> None:
    """Runs `jaxlab record`."""
    prog = program_name("record")
    if not arguments or {"-h", "--help"} & set(arguments):
        print(__doc__)
        parse_options(Options, ["--help"], f"{prog} CONFIG")
    own_flags, config_arguments = _split_arguments(arguments)
    options = parse_options(Options, own_flags, f"{prog} CONFIG")
    for flag, names in ("--show", options.show), ("--delete", options.delete):
        if flag in own_flags and not names:
            raise ConfigError(f"{flag} needs a recording's name; --list shows them")
    if not config_arguments or arguments[0].startswith("-"):
        raise ConfigError(f"usage: {prog} CONFIG [--flag value ...]; see --help")
    run = config.parse(config_arguments, prog)
    if not isinstance(run, RLRun):
        raise ConfigError(
            f"{arguments[0]} has no environment; give the config of an RL run"
        )
    run = resolve_defaults(adopt_stored_settings(normalize_out(run)))
    tasks = expand_tasks(run.envs.id, run.envs.tasks)
    run = dataclasses.replace(run, envs=dataclasses.replace(run.envs, tasks=tasks))
    validate(run)
    _check_options(options, run)
    if options.list or options.show or options.delete:
        _manage(options, run)
    elif options.from_dashboard:
        _export_take_overs(run)
    else:
        _record(options, run)


def _split_arguments(arguments: list[str]) -> tuple[list[str], list[str]]:
    """Returns the flags of `Options` with their values, and all other arguments."""
    names = {field.name for field in dataclasses.fields(Options)}
    own: list[str] = []
    others: list[str] = []
    target = others
    for argument in arguments:
        if argument.startswith("--"):
            name = argument[2:].partition("=")[0].replace("-", "_")
            target = own if name.removeprefix("no_") in names else others
        target.append(argument)
    return own, others


def _check_options(options: Options, run: RLRun) -> None:
    if options.episodes < 1:
        raise ConfigError(f"--episodes is {options.episodes}; it must be at least 1")
    for task in options.tasks:
        if task not in run.envs.tasks:
            raise ConfigError(
                f"--tasks names {task}, which is not in envs.tasks; choose from "
                f"{', '.join(run.envs.tasks)}"
            )
    given = [
        "--" + name.replace("_", "-")
        for name, value in dataclasses.asdict(options).items()
        if value != getattr(Options, name)
    ]
    exits = options.list or options.show or options.delete or options.from_dashboard
    if exits and len(given) > 1:
        raise ConfigError(f"{' and '.join(given)} cannot be combined; give one of them")


def _manage(options: Options, run: RLRun) -> None:
    from jaxlab.rl.recording import views
    from jaxlab.rl.recording.archive import Archive, find_folder

    archive = Archive(find_folder(run))
    if options.delete:
        archive.delete(*options.delete)
        print(f"deleted {', '.join(options.delete)} from {archive.folder}")
    for recording in map(archive.read, options.show):
        outcome = "solved" if recording.success else "failed"
        print(f"{recording.name} ({outcome}): {recording.instruction}")
        steps = views.describe_steps(recording.texts, recording.actions)
        for number, step in enumerate(steps, 1):
            print(f"{number:4}. {step['description']}")
    if options.list:
        rows = views.list_recordings(archive)
        width = max((len(row["name"]) for row in rows), default=0)
        for row in rows:
            summary = f"{row['outcome']}  {row['steps']:2} actions"
            print(f"{row['name']:{width}}  {summary}  {row['text']}")
        print(f"{len(rows)} recordings in {archive.folder}")


def _export_take_overs(run: RLRun) -> None:
    from jaxlab.rl.recording.archive import Archive, find_folder
    from jaxlab.rl.recording.transfer import export_take_overs

    archive = Archive(find_folder(run))
    path = Path(run.out) / "config.json"
    if not path.exists():
        raise UserError(f"{run.out} has no run; give its folder with --out")
    # Only the policy that the run had can decode its actions.
    stored = dataclasses.replace(resolve_defaults(config.load(str(path))), out=run.out)
    names = export_take_overs(stored, archive)
    print(f"saved {len(names)} new recordings in {archive.folder}")


def _record(options: Options, run: RLRun) -> None:
    from jaxlab.rl.recording.server import serve
    from jaxlab.system.process_tree import kill_children_on_exit
    from jaxlab.training.signals import catch_stop_signals

    run = pin_hub_models(run)
    tasks = tuple(dict.fromkeys(options.tasks)) or run.envs.tasks
    page = serve(run, tasks, options.episodes, options.port, print)
    with kill_children_on_exit(), page as recorder, catch_stop_signals() as signals:
        port = urlsplit(recorder.address).port
        print(f"open {recorder.address}")
        print(f"from another machine, first run: ssh -L {port}:127.0.0.1:{port} HOST")
        print("each episode is saved when it ends; stop with Ctrl-C or Quit")
        while not signals and not recorder.session.has_quit.wait(0.1):
            pass
    counts = recorder.session.count_successes().items()
    summary = ", ".join(f"{task} {n} of {options.episodes}" for task, n in counts)
    print(f"recordings in {recorder.session.archive.folder}: {summary}")
