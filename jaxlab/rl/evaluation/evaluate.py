"""Evaluates an agent's success rate on held-out seeds, next to baselines.

On pixels, MiniWoB++ is scored with Farama's environments and Selenium, so browser,
input and reward are independent of training. Four actors run the same seeds:

- policy: the agent;
- shuffled: the agent with another seed's instruction, a control for ignoring it;
- oracle: the scripted expert, an upper bound (some problems have no solution);
- random: uniformly random actions other than DONE, a lower bound.

On request, "swapped" runs the agent with the first screenshot of another episode
throughout, a control for ignoring the screen. An episode whose environment raises is
retried once in a new one, and then counts as a failure.
"""

import contextlib
import dataclasses
import itertools
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Protocol, runtime_checkable

import gymnasium
import numpy as np
from tqdm import tqdm

from jaxlab import config
from jaxlab.errors import ConfigError, UserError
from jaxlab.redaction import redact_urls
from jaxlab.rl.config import Envs, RLRun
from jaxlab.rl.data_manager import queries
from jaxlab.rl.data_manager.schema import ModelVersion
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs.action_conversion import to_display_action, to_env_action
from jaxlab.rl.envs.api import (
    KEYS,
    MAX_FIELDS,
    SUCCESS_KEYS,
    Action,
    Crash,
    Kind,
    copy_observation,
    expert_action,
    find_number,
    has_expert,
    parse_action,
    score_episode,
)
from jaxlab.rl.envs.base import ImageGesture
from jaxlab.rl.envs.desktop.osworld_tasks import expand_tasks, is_osworld
from jaxlab.rl.envs.elements import decode_page, hash_problem, list_actions
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.evaluation.render import EpisodeGallery, Scene
from jaxlab.rl.evaluation.report import (
    Episode,
    EpisodeLog,
    average_rewards,
    summarize,
    summarize_seen,
    write_report,
)
from jaxlab.rl.evaluation.seen import mark_seen
from jaxlab.rl.policies.api import Policy, build_image_input, stack_image_inputs
from jaxlab.rl.rollout_service.features import cache_features
from jaxlab.rl.runtime.progress import (
    EVALUATION,
    LOG_INTERVAL_S,
    ProgressTracker,
    format_phase,
)
from jaxlab.rl.seeds import FIRST_EVAL_SEED
from jaxlab.system import logs
from jaxlab.system.files import require_local
from jaxlab.system.process_tree import kill_children_on_exit

logger = logs.get_logger(__name__)


def _print_to_stderr(line: str) -> None:
    print(line, file=sys.stderr)  # the current one, which a program may have replaced


ACTORS = ("policy", "shuffled", "oracle", "random")
_KNOWN_ACTORS = (*ACTORS, "swapped")
DEFAULT_SEEDS = range(FIRST_EVAL_SEED, FIRST_EVAL_SEED + 200)
EVAL_ENVS = {"jaxlab/MiniWoB-v0": "jaxlab/Farama-v0"}
"""The environment that evaluates a policy, by its training environment."""


@runtime_checkable
class Actor(Protocol):
    """An agent to evaluate, such as a trained policy."""

    def act(self, observation: dict[str, Any]) -> Action:
        """Returns the action for an observation; see `envs.api` for the spaces."""
        ...


def parse_seeds(text: str) -> range:
    """Parses "first:end"; raises ConfigError unless these are held-out seeds."""
    first, colon, end = text.partition(":")
    try:
        seeds = range(int(first), int(end))
    except ValueError:
        seeds = range(0)
    if not colon or not seeds:
        raise ConfigError(f"--seeds {text!r}; give first:end, as in 1000000:1000200")
    if seeds[0] < FIRST_EVAL_SEED:
        raise ConfigError(
            f"--seeds {text} includes training seeds; start at {FIRST_EVAL_SEED}"
        )
    return seeds


def evaluate(
    make: Callable[[str], gymnasium.Env],
    actor: Actor | None,
    tasks: Sequence[str],
    seeds: Sequence[int],
    actors: Sequence[str] = ACTORS,
    *,
    workers: int = 1,
    on_episode: Callable[[Episode], object] = lambda episode: None,
    limit: int | None = None,
    gallery: EpisodeGallery | None = None,
    finished: Sequence[Episode] = (),
) -> list[Episode]:
    """Runs every actor on every task and seed; returns the episodes in that order.

    Args:
        make: creates an environment for a task.
        actor: the agent, which all `actors` but "oracle" and "random" need.
        tasks: the tasks' names.
        seeds: the episode seeds.
        actors: the names of the actors to run: any of `ACTORS`, and "swapped".
        workers: the number of environments that run at once, each in its own thread.
        on_episode: receives each new episode, from one thread at a time.
        limit: the steps after which an episode is scored; None: the environment's
            limit.
        gallery: renders the episodes of the first of `actors`.
        finished: episodes of an earlier evaluation, which do not run again.

    Raises:
        ConfigError: a name in `actors` is unknown.
    """
    for name in actors:
        if name not in _KNOWN_ACTORS:
            known = ", ".join(_KNOWN_ACTORS)
            raise ConfigError(f"no actor {name!r}; choose from {known}")
    size = max(-(-len(seeds) // workers), 1)
    chunks = [seeds[start : start + size] for start in range(0, len(seeds), size)]
    lock = threading.Lock()
    earlier = {(e.actor, e.task, e.seed): e for e in finished}

    def run_twice(
        env: Any, name: str, task: str, seed: int, render: bool
    ) -> tuple[Any, Episode, list[Scene] | None]:
        """Runs an episode, and once more in a new environment if it crashes.

        An `env` of None is created first. Returns the environment for the next episode,
        which is None after two crashes, the episode, and with `render` its scenes.
        """
        error = ""
        for _ in range(2):
            try:
                with _as_crash():
                    env = make(task) if env is None else env
            except Crash as crash:
                error = str(crash)
                continue
            scenes: list[Scene] | None = [] if render else None
            episode = run_episode(env, name, actor, task, seed, limit, scenes)
            if episode.outcome != "crash":
                return env, episode, scenes
            _close(env)
            env = None
            error = episode.error
        error = redact_urls(error)  # it is stored
        return None, Episode(name, task, seed, False, 0.0, 0, "crash", 0.0, error), None

    def run_job(job: tuple[str, str, Sequence[int]]) -> list[Episode]:
        name, task, chunk_seeds = job
        episodes = []
        env = None
        render = gallery is not None and name == actors[0]
        try:
            for seed in chunk_seeds:
                if (name, task, seed) in earlier:
                    episodes.append(earlier[name, task, seed])
                    continue
                env, episode, scenes = run_twice(env, name, task, seed, render)
                episodes.append(episode)
                with lock:
                    on_episode(episode)
                    if gallery is not None and env is not None and scenes:
                        vocabulary = getattr(env.unwrapped, "vocabulary", ())
                        gallery.add(episode, scenes, vocabulary)
        finally:
            _close(env)
        return episodes

    jobs = itertools.product(actors, tasks, chunks)
    with ThreadPoolExecutor(workers) as pool:
        return [episode for chunk in pool.map(run_job, jobs) for episode in chunk]


def _close(env: Any) -> None:
    if env is not None:
        with contextlib.suppress(Exception):  # it may be broken
            env.close()


def load_actor(
    folder: str | Path, run: RLRun, space: gymnasium.Space
) -> tuple[Actor, ModelVersion]:
    """Returns a greedy actor with the weights of `load_policy`, and their version."""
    policy, params, latest = load_policy(folder, run, space)
    return build_actor(policy, params), latest


def load_policy(
    folder: str | Path, run: RLRun, space: gymnasium.Space
) -> tuple[Policy, Any, ModelVersion]:
    """Returns a run's policy, its latest weights and their version.

    Raises UserError if the run has published no weights, or they are corrupt.
    """
    import jax

    from jaxlab.rl.rollout_service.weight_store import load_weights

    policy = run.policy.build(space)
    with Store(folder, run.store) as store:
        latest = queries.latest_version(store.database)
    if latest is None:
        raise UserError(
            f"{folder} has no weights yet; run its `jaxlab train` command until "
            "reinforcement learning begins"
        )
    shapes = jax.eval_shape(policy.init, jax.random.key(0))
    try:
        params = load_weights(store.folder / latest.path, latest.sha256, shapes)
    except (OSError, ValueError) as error:
        raise UserError(f"cannot load the weights of {folder}: {error}") from None
    return policy, params, latest


def build_actor(policy: Policy, params: Any) -> Actor:
    """Returns the greedy actor of a policy with the given weights."""
    import jax

    act = jax.jit(policy.act)
    policy = cache_features(policy)
    keys = jax.random.split(jax.random.key(0), 1)  # unused at temperature 0

    class Greedy:
        def __init__(self) -> None:
            self.history: list[tuple[Any, Any]] = []

        def begin(self) -> Greedy:
            return Greedy()

        def act(self, observation: dict[str, Any]) -> Any:
            image = observation["image"]
            instruction = observation["instruction"]
            if policy.encode is not None:
                image = policy.encode(params, image[None])[0]
            inputs = build_image_input(policy, image, self.history)
            inputs = stack_image_inputs([inputs])
            sampled = act(params, inputs, instruction[None], keys, np.float32(0))
            tokens = np.asarray(sampled.tokens[0])
            self.history = [*self.history, (image, tokens)][-policy.history_length :]
            return policy.action(tokens)

    return Greedy()


def evaluate_run(
    folder: str | Path,
    tasks: Sequence[str],
    seeds: Sequence[int] | None,
    actors: Sequence[str] | None = None,
    *,
    env: str | None = None,
    workers: int = 1,
    render_dir: str | Path | None = None,
    log_fn: logs.Sink | None = _print_to_stderr,
    code: str | Path | None = None,
    initial: bool = False,
) -> dict[str, Any]:
    """Evaluates a run's latest policy, and writes the report to its `eval/` folder.

    After an interruption, the same call runs only the missing episodes.

    Args:
        folder: the run folder.
        tasks: task names; empty: the run's tasks.
        seeds: held-out episode seeds, from 1,000,000 up; None: 200, or one on OSWorld.
        actors: any of "policy", "shuffled", "swapped", "oracle" and "random"; None:
            all but "swapped", or only "policy" on OSWorld.
        env: gymnasium id; None: Farama's for MiniWoB++ on pixels, else the run's own.
        workers: number of environments that run at once.
        render_dir: folder for images of the first actor's episodes; None: no images.
        log_fn: receives progress and the result table; None: use `logging`.
        code: the Python file that defines or imports a custom policy; it is executed.
        initial: evaluate the weights before any training, into `eval/initial/`.

    Returns:
        The report, whose "success" holds the success rates by actor and task, each with
        its rate of "harm" if the task measures that. Its "seen" holds the "fraction" of
        the problems that occurred in training, and the success rates on the "unseen"
        ones. "reward" holds each actor's mean reward.

    Raises:
        UserError: the run has no weights, a dependency is not installed, or
            every episode crashed.
        ConfigError: a task or actor is unknown.
    """
    path = require_local(folder, "the folder of an RL run") / "config.json"
    run = config.load(path, code)
    needs_own_env = run.envs.elements or "held_out" in run.envs.arguments
    independent_env = None if needs_own_env else EVAL_ENVS.get(run.envs.id)
    env_id = env or independent_env or run.envs.id
    tasks = expand_tasks(env_id, tasks or run.envs.tasks)
    if seeds is None:
        seeds = DEFAULT_SEEDS[:1] if is_osworld(env_id) else DEFAULT_SEEDS
    if actors is None:
        actors = ("policy",) if is_osworld(env_id) else ACTORS
    actor = None
    latest = None
    with kill_children_on_exit(), contextlib.ExitStack() as stack:
        train_env = make_env(run.envs)
        stack.callback(_close, train_env)
        if initial:
            import jax

            policy = run.policy.build(train_env.observation_space)
            actor = build_actor(policy, policy.init(jax.random.key(run.seed)))
        elif set(actors) - {"oracle", "random"}:
            actor, latest = load_actor(folder, run, train_env.observation_space)
        if "oracle" in actors and not _probe_expert(train_env, tasks[0], seeds):
            actors = [name for name in actors if name != "oracle"]
    weights = latest.sha256 if latest else None
    subfolder = "eval/initial" if initial else "eval"
    identity = path.read_text(), weights, env_id, tasks, [*map(int, seeds)], [*actors]
    episode_log = EpisodeLog(path.parent / subfolder, identity)
    finished = episode_log.read()
    total = len(actors) * len(tasks) * len(seeds) - len(finished)
    bar = tqdm(total=total, unit="episode", disable=None)
    with bar, logs.forward_to(log_fn), kill_children_on_exit():
        if finished:
            logger.info(
                f"resuming after {len(finished)} episodes in {episode_log.path}"
            )
        episodes = evaluate(
            partial(_make_eval_env, run.envs, env_id),
            actor,
            tasks,
            seeds,
            actors,
            workers=workers,
            on_episode=_progress_callback(total, bar, episode_log),
            limit=run.envs.max_steps,
            gallery=None if render_dir is None else EpisodeGallery(render_dir),
            finished=finished,
        )
        _report_crashes(episodes)
        result = summarize(episodes)
        logger.info(format_table(result))
        try:
            with _as_crash():
                episodes = mark_seen(folder, run, episodes, env_id == independent_env)
        except (Crash, UserError) as error:  # the success rates are still valid
            logger.warning(f"cannot compare the problems with training's: {error}")
        if seen := summarize_seen(episodes):
            logger.info(_format_seen(seen))
    report = {
        "run": str(folder),
        "step": latest.step if latest else 0,
        "weights": weights,
        "env": env_id,
        "seeds": [seeds[0], seeds[-1] + 1],
        "success": result,
        "reward": average_rewards(episodes),
        "seen": seen,
    }
    report = write_report(folder, report, episodes, subfolder)
    episode_log.path.unlink(missing_ok=True)
    return report


def _probe_expert(env: gymnasium.Env, task: str, seeds: Sequence[int]) -> bool:
    """Returns whether the environment has an expert for a task."""
    for seed in seeds[:3]:  # the episodes report a failure
        with contextlib.suppress(Crash), _as_crash():
            env.reset(seed=seed, options={"task": task})
            break
    return has_expert(env)


def _make_eval_env(train_envs: Envs, env_id: str, task: str) -> Any:
    envs = dataclasses.replace(train_envs, id=env_id, tasks=(task,))
    if env_id != train_envs.id:
        envs = dataclasses.replace(envs, arguments={}, size=(), returns=(0.0, 1.0))
    arguments = {**envs.arguments, "task": task}
    try:
        return make_env(dataclasses.replace(envs, arguments=arguments))
    except ValueError as error:
        raise ConfigError(str(error)) from None
    except ConfigError as error:
        if "argument" not in str(error):
            raise
        return make_env(envs)  # it takes the task in `reset` instead


def _format_seen(seen: dict[str, Any]) -> str:
    line = f"{seen['fraction']:.1%} of {seen['problems']} problems occurred in training"
    rates = [f"{name} {x['all']['success']:.3f}" for name, x in seen["unseen"].items()]
    return line + (f"; success on the others: {', '.join(rates)}" if rates else "")


def _report_crashes(episodes: Sequence[Episode]) -> None:
    """Warns of crashed episodes; raises UserError if there are no others."""
    crashed = [episode for episode in episodes if episode.outcome == "crash"]
    if not crashed:
        return
    first = crashed[0]
    cause = f"first {first.task}/{first.seed} with {first.error}"
    if len(crashed) == len(episodes):
        raise UserError(f"every episode crashed, {cause}; run `jaxlab env check`")
    logger.warning(
        f"{len(crashed)} of {len(episodes)} episodes crashed twice and count as "
        f"failures, {cause}"
    )


def _progress_callback(
    total: int, bar: tqdm, episode_log: EpisodeLog
) -> Callable[[Episode], None]:
    """Returns a callback that saves an episode, and then shows the progress."""
    progress = ProgressTracker({EVALUATION: total})
    solved = defaultdict[str, list[bool]](list)
    last_log = time.monotonic()

    def on_episode(episode: Episode) -> None:
        nonlocal last_log
        episode_log.append(episode)
        solved[episode.actor].append(episode.success)
        rates = ", ".join(f"{name} {np.mean(xs):.2f}" for name, xs in solved.items())
        bar.set_postfix_str(rates, refresh=False)
        bar.update()
        now = time.monotonic()
        progress.update(EVALUATION, sum(map(len, solved.values())), now)
        if bar.disable and now - last_log > LOG_INTERVAL_S:
            last_log = now
            logger.info(f"{format_phase(progress.current_phase(now))}; {rates}")

    return on_episode


def run_episode(
    env: Any,
    name: str,
    actor: Actor | None,
    task: str,
    seed: int,
    limit: int | None = None,
    scenes: list[Scene] | None = None,
) -> Episode:
    """Runs one episode of the actor `name`, appending its frames to `scenes`.

    An exception of the environment gives the outcome "crash"; the actor's is raised.
    """
    rng = Random(f"{task}/{seed}")
    start = time.monotonic()
    steps = 0
    info: Mapping[str, Any] = {}
    total_reward = 0.0
    done = False
    stuck = False
    if hasattr(actor, "begin"):  # a stateful actor starts each episode afresh
        actor = actor.begin()  # pyright: ignore
    try:
        with _as_crash():
            options = {"task": task, "shuffled": name == "shuffled"}
            swap = {}
            if name == "swapped":
                other = copy_observation(env.reset(seed=seed ^ 1, options=options)[0])
                swap = {"image": other["image"]}
            observation = copy_observation(env.reset(seed=seed, options=options)[0])
        problem = hash_problem(observation["text"], observation["image"])
        while not done and steps != limit:
            action = _choose_action(env, name, actor, observation | swap, rng)
            if stuck := action is None:
                break
            if scenes is not None:
                scenes.append(make_scene(env, observation | swap, action))
            with _as_crash():
                observation, reward, terminated, truncated, info = env.step(action)
                observation = copy_observation(observation)
                total_reward += float(reward)
            steps += 1
            done = bool(terminated or truncated)
        if scenes is not None:
            scenes.append(make_scene(env, observation, None))
        with _as_crash():
            reward, info = score_episode(env, total_reward, info, done)
    except Crash as error:
        return Episode(name, task, seed, False, 0.0, steps, "crash", 0.0, str(error))
    flag = find_number(SUCCESS_KEYS, info)
    seconds = time.monotonic() - start
    success = (reward if flag is None else flag) >= 1
    outcome = str(done and info.get("outcome") or ("solved" if success else "failed"))
    problem = "" if name == "shuffled" else problem
    harm = find_number(("harm",), info)
    # Where harm is measured, a failure gets a reward only for having done none.
    has_progress = reward > 0 and (success or harm is None)
    outcome = "stuck" if stuck and not has_progress else outcome
    episode = Episode(name, task, seed, success, reward, steps, outcome, seconds)
    return episode._replace(problem=problem, harm=None if harm is None else harm > 0)


@contextlib.contextmanager
def _as_crash() -> Iterator[None]:
    """Turns an environment's exception into `Crash`, unless the user must fix it."""
    try:
        yield
    except Crash, UserError:
        raise
    except Exception as error:
        raise Crash(f"{type(error).__name__}: {error}") from error


def _choose_action(
    env: Any, name: str, actor: Actor | None, observation: dict[str, Any], rng: Random
) -> Any:
    """Returns the argument of `env.step`; None if the expert has no action."""
    if name == "oracle":
        with _as_crash():
            return expert_action(env, rng)
    if name == "random":
        if (page := decode_page(observation["text"])) is not None:
            finish, *others = list_actions(page)
            return rng.choice(others or [finish])
        words = env.action_space.spaces.get("token")
        return random_action(rng, 1 if words is None else int(words.n)).to_dict()
    assert actor is not None
    return to_env_action(env, actor.act(observation), observation["text"])


def make_scene(env: Any, observation: dict[str, Any], action: Any) -> Scene:
    """Returns the scene of an observation, and of the argument of `env.step` on it."""
    image = observation["image"]
    text = observation["text"]
    if isinstance(action, ImageGesture):
        words = getattr(env.unwrapped, "vocabulary", ())
        action = to_display_action(action.gesture, text, image, words)
    elif not isinstance(action, ElementAction | None):
        action = parse_action(action, 1 << 30)[0]
    return Scene(image, text, action, observation["instruction"])


def random_action(rng: Random, vocab_size: int) -> Action:
    """Samples an action uniformly over all kinds except DONE."""
    kind = rng.choice([kind for kind in Kind if kind is not Kind.DONE])
    at, to = ((rng.random(), rng.random()) for _ in range(2))
    return Action(
        kind,
        at,
        to,
        rng.randrange(vocab_size),
        rng.randrange(MAX_FIELDS),
        rng.randrange(len(KEYS)),
    )


def _format_cell(stats: Mapping[str, Any]) -> str:
    text = f"{stats['success']:.3f} ({stats['low']:.2f} to {stats['high']:.2f})"
    if "harm" in stats:
        text += f", harm {stats['harm']:.3f}"
    if stats["crashes"]:
        text += f", {stats['crashes']} crashed"
    return text


def format_table(result: dict[str, Any]) -> str:
    """Formats a summary as a Markdown table."""
    actors = list(result)
    tasks = list(next(iter(result.values()))["tasks"]) if result else []
    rows = ["| task | " + " | ".join(actors) + " |", "| --- |" + " --- |" * len(actors)]
    for task in tasks:
        formatted = [_format_cell(result[actor]["tasks"][task]) for actor in actors]
        rows.append(f"| {task} | " + " | ".join(formatted) + " |")
    means = [f"{result[actor]['mean']:.3f}" for actor in actors]
    return "\n".join([*rows, "| mean | " + " | ".join(means) + " |"])
