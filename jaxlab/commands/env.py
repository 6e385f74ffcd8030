"""Checks that an environment can be trained on, and renders sample episodes.

jaxlab env check my_env:MyEnv            # a class or function of my_env.py
jaxlab env check CartPole-v1 --returns 0 500
jaxlab env check my_env:MyEnv --tasks easy hard --max-steps 30
jaxlab env check my_app:make --elements  # a web page, with actions by element
jaxlab env check my_config.py            # the environment of a config
"""

from dataclasses import dataclass, replace

from jaxlab import config
from jaxlab.errors import ConfigError, UserError
from jaxlab.rl.config import ElementPolicy, Envs, RLRun, resolve_defaults, validate
from jaxlab.system.files import require_local
from jaxlab.system.flags import parse_options, program_name
from jaxlab.system.package import shipped_configs


@dataclass(frozen=True)
class Options(Envs):
    """The environment to check, with the same fields as a run's `envs`."""

    render_dir: str = "runs/env_check"
    """output folder for the rendered episodes; empty: render none"""


def _load_defaults(name: str) -> Options:
    """Returns the options for an environment's id, or for a config."""
    if not name.endswith((".py", ".json")) and name not in shipped_configs():
        return Options(id=name, tasks=("task",))
    run = config.load(name)
    if not isinstance(run, RLRun):
        raise ConfigError(f"{name} has no environment; give the config of an RL run")
    envs = resolve_defaults(run).envs
    if envs.elements:  # pages are checked without the policy's model
        envs = replace(envs, tokenizer=None, page_format=None, span_words=0)
    return Options(**vars(envs))


def main(arguments: list[str]) -> None:
    """Runs `jaxlab env check`."""
    from jaxlab.rl.evaluation.env_check import diagnose_env

    if not arguments or arguments[0] in ("-h", "--help"):
        print(__doc__)
        return
    prog = f"{program_name('env')} check"
    if arguments[0] != "check" or len(arguments) < 2:
        raise ConfigError(f"usage: {prog} ENVIRONMENT; {prog} --help shows the options")
    has_id = not arguments[1].startswith("-")
    default = _load_defaults(arguments[1]) if has_id else Options()
    envs = parse_options(Options, arguments[1 + has_id :], prog, default)
    require_local(envs.render_dir, "--render-dir")
    # No policy has to match these two.
    run = RLRun(envs=replace(envs, tokenizer=None, prompt=None))
    if envs.elements:
        run = replace(run, policy=ElementPolicy())
        implied = resolve_defaults(run).envs
        envs = replace(envs, decline=implied.decline, page_version=implied.page_version)
    validate(replace(run, envs=replace(run.envs, decline=None)))
    failures = 0
    for passed, message in diagnose_env(envs, image_dir=envs.render_dir):
        failures += not passed
        print(f"{'ok   ' if passed else 'WRONG'} {message}")
    if failures:
        raise UserError(f"{envs.id}: {failures} failed checks would prevent learning")
