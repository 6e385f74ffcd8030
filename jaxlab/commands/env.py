"""Checks that an environment can be trained on, and renders sample episodes.

jaxlab env check my_env:MyEnv            # a class or function of my_env.py
jaxlab env check CartPole-v1 --returns 0 500
jaxlab env check my_env:MyEnv --tasks easy hard --max-steps 30
"""

from dataclasses import dataclass, replace

from jaxlab.errors import ConfigError, UserError
from jaxlab.rl.config import Envs, RLRun, validate
from jaxlab.system.files import require_local
from jaxlab.system.flags import parse_options, program_name


@dataclass(frozen=True)
class Options(Envs):
    """The environment to check, with the same fields as a run's `envs`."""

    pictures: str = "runs/env_check"
    """output folder for the rendered episodes; empty: render none"""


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
    default = Options(id=arguments[1], tasks=("task",)) if has_id else Options()
    envs = parse_options(Options, arguments[1 + has_id :], prog, default)
    require_local(envs.pictures, "--pictures")
    validate(RLRun(envs=replace(envs, tokenizer=None)))  # no policy has to match it
    failures = 0
    for passed, message in diagnose_env(envs, image_dir=envs.pictures):
        failures += not passed
        print(f"{'ok   ' if passed else 'WRONG'} {message}")
    if failures:
        raise UserError(f"{envs.id}: {failures} failed checks would prevent learning")
