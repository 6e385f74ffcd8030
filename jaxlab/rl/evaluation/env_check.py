"""Checks an environment before training, for `jaxlab env check`."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import gymnasium
import numpy as np

from jaxlab.rl.config import Envs
from jaxlab.rl.env_cluster.factory import describe_lower_limit, make_env
from jaxlab.rl.envs.api import (
    PAD,
    SUCCESS_KEYS,
    UNKNOWN,
    Crash,
    copy_observation,
    encode_words,
    find_number,
    has_expert,
    split_words,
    vocabulary_ids,
)
from jaxlab.rl.envs.desktop.osworld import OSWorldEnv
from jaxlab.rl.envs.desktop.osworld_tasks import expand_tasks
from jaxlab.rl.envs.elements import (
    decode_page,
    extract_instruction,
    format_element,
    hash_problem,
    list_actions,
)
from jaxlab.rl.envs.web.app import WebAppEnv
from jaxlab.rl.envs.wrappers.screen import ScreenAdapter, require_spaces
from jaxlab.rl.envs.wrappers.tokenize import TokenizeInstruction
from jaxlab.rl.evaluation.evaluate import run_episode
from jaxlab.rl.evaluation.render import EpisodeGallery, Scene
from jaxlab.rl.policies.element.actions import list_all_targets
from jaxlab.system.process_tree import kill_children_on_exit

CHECKED_PROBLEMS = 5
"""Of each task of a web application, since only some may be infeasible."""
_MAX_RANDOM_EPISODES = 200
_RANDOM_SECONDS = 5.0
"""Limits on the random episodes that show which returns a task pays."""


def diagnose_env(
    envs: Envs, seed: int = 0, image_dir: str = ""
) -> Iterator[tuple[bool, str]]:
    """Runs each task as training would, and yields (passed, description) per check.

    Saves images of the episodes in `image_dir`, if given. Raises ConfigError if the
    environment cannot be trained on at all.
    """
    with kill_children_on_exit(), contextlib.closing(make_env(envs)) as env:
        require_spaces(env, envs.id)
        height, width, _ = env.observation_space["image"].shape
        screen = "none" if envs.screenshots == "none" else f"{width} x {height} pixels"
        actions = "actions: by element" if envs.elements else _describe_actions(env)
        yield True, f"screen: {screen}; {actions}"
        if warning := describe_lower_limit(env, envs):
            yield True, warning
        scenes: list[Scene] = []
        for task in expand_tasks(envs.id, envs.tasks):
            try:
                yield from _check_reset(env, task, seed, scenes)
                yield from _check_episodes(env, envs, task, seed, image_dir, scenes)
            except Crash as error:
                yield False, f"{task}: {error}"
                return
        if envs.elements:
            yield _check_action_count(envs, scenes)
        else:
            yield from _check_instructions(env, scenes)


def _describe_actions(env: gymnasium.Env) -> str:
    inner = env.unwrapped
    if not isinstance(inner, ScreenAdapter):
        return "actions: the action space of jaxlab.rl.envs.api"
    buttons = len(inner.controls.buttons) if inner.controls.height else 0
    pointer = "image coordinates" if inner.controls.pointer_dims else ""
    panel = f"{buttons} buttons below the image" if buttons else ""
    return "actions: " + " and ".join(filter(None, (pointer, panel)))


def _check_reset(
    env: gymnasium.Env, task: str, seed: int, scenes: list[Scene]
) -> Iterator[tuple[bool, str]]:
    """Reports the task's instruction, and checks the first observation."""
    start = time.monotonic()
    observation, _ = env.reset(seed=seed, options={"task": task})
    seconds = time.monotonic() - start
    first = copy_observation(observation)
    text = first["text"]
    scenes.append(Scene(first["image"], text, None, first["instruction"]))
    hint = "; if the goal varies and the image does not show it, return it in info"
    shown, _ = _read_instruction(env, scenes[-1])
    line = f"{task}: resets in {seconds:.2f} s; instruction {shown!r}"
    yield True, line + (hint if text in ("", task) else "")
    for name in ("image", "instruction"):
        space = env.observation_space[name]  # pyright: ignore
        value = np.asarray(observation[name])
        if not (space.contains(first[name]) and np.array_equal(value, first[name])):
            yield (
                False,
                f"{task}: the {name} is {value.dtype}{list(value.shape)} from "
                f"{value.min()} to {value.max()}; return one in its space {space}",
            )
    if isinstance(env.unwrapped, WebAppEnv):
        faults = list(_find_problem_faults(env.unwrapped))
        for offset in range(1, CHECKED_PROBLEMS):
            env.reset(seed=seed + offset, options={"task": task})
            faults += _find_problem_faults(env.unwrapped)
        for fault in dict.fromkeys(faults):
            yield False, f"{task}: {fault}"
    if isinstance(env.unwrapped, OSWorldEnv):  # it has no seed, and shows a clock
        return
    if isinstance(env.unwrapped, ScreenAdapter):  # its reset may do nothing at all
        run_episode(env, "random", None, task, seed, limit=10)
    second = copy_observation(env.reset(seed=seed, options={"task": task})[0])
    if len({hash_problem(x["text"], x["image"]) for x in (first, second)}) > 1:
        yield (
            False,
            f"{task}: two resets with the same seed differ, so rollouts cannot be "
            "compared; draw all randomness from self.np_random, or a WebAppEnv's rng",
        )


def _find_problem_faults(env: WebAppEnv) -> Iterator[str]:
    """Yields the faults of a problem's checks, before the first action."""
    is_solved = env.is_solved()
    if env.is_feasible and is_solved:
        yield "the success check is true before the first action"
    if not env.is_feasible and not is_solved:
        yield (
            "the problem is infeasible, so its success check must be true while the "
            "data is unchanged, but it is false before the first action"
        )
    if not env.is_feasible and not env.can_decline:
        yield "the problem is infeasible, which needs envs.decline; set that"
    if env.is_unchanged() is False:
        yield "the check `unchanged` is false before the first action"


def _check_episodes(
    env: gymnasium.Env,
    envs: Envs,
    task: str,
    seed: int,
    image_dir: str,
    all_scenes: list[Scene],
) -> Iterator[tuple[bool, str]]:
    """Runs one episode of random actions and one of the expert, if there is one."""
    returns = []
    for actor in ("random", "oracle") if has_expert(env) else ("random",):
        scenes: list[Scene] = []
        episode = run_episode(env, actor, None, task, seed, envs.max_steps, scenes)
        if episode.outcome == "crash":
            yield False, f"{task}: action {episode.steps + 1} raised {episode.error}"
            return
        acted_on = scenes[:-1]
        all_scenes += {scene.text: scene for scene in acted_on}.values()
        vocabulary = getattr(env.unwrapped, "vocabulary", ())
        gallery = EpisodeGallery(Path(image_dir) / actor)
        image_path = image_dir and gallery.add(episode, scenes, vocabulary)
        label = "the expert" if actor == "oracle" else "chance"
        step_time = episode.seconds / max(episode.steps, 1)
        # A failure may get a reward only for having done no harm.
        has_progress = episode.reward > 0 and episode.harm is None
        yield (
            actor == "random" or episode.success or has_progress,
            f"{task}: {label} gets {episode.reward:.2f} in {episode.steps} actions, "
            f"{step_time:.3f} s each" + (f"; see {image_path}" if image_path else ""),
        )
        pending_step = getattr(env.unwrapped, "pending_step", None)
        if actor == "oracle" and pending_step and not episode.success:
            yield (
                False,
                f"{task}: the solution did not get past {pending_step!r}; check that "
                "name, that the element offers that action and is neither covered nor "
                "clipped, and envs.max_steps",
            )
        if episode.outcome == "stuck" and (page := decode_page(scenes[-1].text)):
            listed = ", ".join(map(format_element, page.elements))
            yield False, f"{task}: the expert has no action among {listed}"
        for number, scene in enumerate(acted_on, 1):
            if extract_instruction(scene.text) != extract_instruction(scenes[0].text):
                shown, _ = _read_instruction(env, scene)
                yield True, f"{task}: new instruction for action {number}: {shown!r}"
                break
        inner = env.unwrapped
        if not isinstance(inner, ScreenAdapter):
            continue
        flag = find_number(SUCCESS_KEYS, inner.info, inner.inner_observation)
        score = find_number(("score",), inner.info, inner.inner_observation)
        if flag is None and score is not None:
            yield (
                True,
                f"{task}: the episode is scored by its entry `score`, {score:g}, and "
                f"not by its rewards, {inner.inner_return:g} in all; to use those, "
                "remove that entry in a wrapper",
            )
        elif flag is None and inner.ignores_done:  # it has no scoring method
            returns.append(inner.inner_return)
    if returns:
        random_returns = _sample_random_returns(env, task, seed + 1, envs.max_steps)
        yield from _check_returns(envs, task, returns, random_returns)


def _sample_random_returns(
    env: gymnasium.Env, task: str, first_seed: int, limit: int
) -> list[float]:
    """Returns the returns of random episodes, before `envs.returns` scales them."""
    adapter = env.unwrapped
    assert isinstance(adapter, ScreenAdapter)
    deadline = time.monotonic() + _RANDOM_SECONDS
    returns = []
    for seed in range(first_seed, first_seed + _MAX_RANDOM_EPISODES):
        episode = run_episode(env, "random", None, task, seed, limit)
        if episode.outcome == "crash":
            raise Crash(f"seed {seed} raised {episode.error}")
        returns.append(adapter.inner_return)
        if time.monotonic() > deadline:
            break
    return returns


def _check_returns(
    envs: Envs, task: str, first_returns: list[float], further_returns: list[float]
) -> Iterator[tuple[bool, str]]:
    """Checks `envs.returns`, for a task that has no other signal of success.

    It yields (passed, description), as `diagnose_env` does. `first_returns` are the
    returns of the episodes that the check has already run, and `further_returns` those
    of additional random episodes. Only `first_returns` must be within the default
    bounds, since it does no harm to clip a rare penalty among the further returns.
    """
    low, high = envs.returns
    returns = first_returns + further_returns
    remedy = "set envs.returns to a failure's return and the lowest one of a success"
    is_default = envs.returns == Envs.returns
    outside = [value for value in first_returns if not low <= value <= high]
    # The user's own bounds are thresholds, which returns may pass, but not all of them.
    if (is_default and outside) or min(returns) > high:
        farthest = max(outside, key=abs)
        fault = f"rewards add up to {farthest:g}, outside {low:g} to {high:g}"
        yield False, f"{task}: {fault}; {remedy}"
        return
    successes = sum(value >= high for value in returns)
    if is_default and max(returns) == high:
        return
    line = f"{task}: {successes} of {len(returns)} episodes reach the return {high:g}, "
    line += "which counts as success"
    if rewarded := [value for value in returns if value > low]:
        line += f"; returns of {min(rewarded):.3g} to {max(rewarded):.3g} occur"
        line += f" in {len(rewarded)} of the episodes"
    else:
        line += f"; the highest return is {max(returns):.3g}"
    if not successes:
        line += f"; if a solved episode returns less than {high:g}, {remedy}"
        line = f"warning: {line}"
    yield True, line


def _check_action_count(envs: Envs, scenes: list[Scene]) -> tuple[bool, str]:
    pages = [decode_page(scene.text) for scene in scenes]
    has_spans = envs.features_version not in (None, 1)
    list_choices = list_all_targets if has_spans else list_actions
    most = max(len(list_choices(page)) for page in pages if page) + bool(envs.decline)
    fits = most <= envs.max_actions
    line = f"pages have up to {most} valid actions"
    return fits, line + ("" if fits else f"; set envs.max_actions to at least {most}")


def _read_instruction(env: gymnasium.Env, scene: Scene) -> tuple[str, int]:
    """Returns a scene's instruction as the policy reads it, and its length in tokens.

    The text is what the observation's token ids hold, so it may be truncated or have
    unknown words. The length is the number of ids that the whole instruction needs, or
    0 for a policy that acts by element.
    """
    if page := decode_page(scene.text):
        return page.instruction, 0
    assert scene.instruction is not None
    text = scene.text
    ids = [int(i) for i in scene.instruction if i != PAD]
    if isinstance(env, TokenizeInstruction):
        needed = len(env.tokenizer.encode(text))
        return env.tokenizer.decode([i - 1 for i in ids]), needed
    words = split_words(text)
    if isinstance(env.unwrapped, ScreenAdapter):
        return text if len(ids) == len(words) else " ".join(words[: len(ids)]), len(
            words
        )
    vocabulary = getattr(env.unwrapped, "vocabulary", ())
    expected = encode_words(text, vocabulary_ids(vocabulary))
    if ids == expected and UNKNOWN not in ids:
        return text, len(ids)
    shown = [vocabulary[i] if 0 <= i < len(vocabulary) else f"#{i}" for i in ids]
    return " ".join(shown), len(expected if ids == expected[: len(ids)] else ids)


def _check_instructions(
    env: gymnasium.Env, scenes: list[Scene]
) -> Iterator[tuple[bool, str]]:
    """Checks that the policy can read all instructions, and tell them apart."""
    length = env.observation_space["instruction"].shape[0]  # pyright: ignore
    adapted = isinstance(env.unwrapped, ScreenAdapter)
    own_ids = not (adapted or isinstance(env, TokenizeInstruction))
    needed, text = max((_read_instruction(env, s)[1], s.text) for s in scenes)
    if needed > length:
        setting = "the length of its instruction space" if own_ids else "envs.tokens"
        yield (
            False,
            f"the policy sees only {length} of the {needed} tokens of {text!r}; set "
            f"{setting} to at least {needed}"
            + (", or use a policy with a tokenizer" if own_ids else ""),
        )
        return
    texts: dict[bytes, str] = {}
    for scene in scenes:
        # `Kind.TYPE_FIELD` types a quoted string without reading it.
        parts = scene.text.split('"')[:: 2 if own_ids else 1]
        text = " ".join(split_words('"'.join(parts))).lower()
        other = texts.setdefault(np.asarray(scene.instruction).tobytes(), text)
        if other != text:
            yield (
                False,
                f"{other!r} and {text!r} have the same token ids, so the policy cannot "
                "tell them apart; "
                + ("extend the vocabulary" if own_ids else "reword one"),
            )
            return
