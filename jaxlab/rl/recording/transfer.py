"""Copies demonstrations between the folder of recordings and a run's store."""

import contextlib
from collections import Counter
from pathlib import Path

import numpy as np

from jaxlab.errors import UserError
from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager import demonstrations, queries
from jaxlab.rl.data_manager.store import Store
from jaxlab.rl.data_manager.trajectory import Trajectory
from jaxlab.rl.env_cluster.factory import make_env
from jaxlab.rl.envs.action_conversion import to_display_action
from jaxlab.rl.envs.api import Action
from jaxlab.rl.envs.gestures import ElementAction
from jaxlab.rl.recording.archive import Archive, Recording, find_folder
from jaxlab.rl.recording.encoding import Encoder
from jaxlab.rl.recording.manual import serialize_manual_action
from jaxlab.system import logs

logger = logs.get_logger(__name__)


def may_replace_expert(run: RLRun) -> bool:
    """Returns whether a run can start although its environment has no expert.

    It can if a successful recording exists for one of its tasks, or if it has a store
    already and `lacks_demonstrations` is False. This function creates no store.
    """
    recordings, _ = Archive(find_folder(run)).read_all()
    if any(x.success and x.task in run.envs.tasks for x in recordings):
        return True
    if not Path(run.out, "blobs").exists():  # opening a store would create one
        return False
    with Store(run.out, run.store) as store:
        return not lacks_demonstrations(run, store)


def lacks_demonstrations(run: RLRun, store: Store) -> bool:
    """Returns whether a run still needs behavior cloning, but has no user's episodes.

    Cloning is still needed if `cloning.updates` is set and no weights were published.
    """
    if not run.cloning.updates or queries.latest_version(store.database) is not None:
        return False
    return not demonstrations.list_human(store, run.envs.tasks)


def import_recordings(run: RLRun, store: Store) -> None:
    """Makes the store's recordings those of the folder, and logs the omitted ones.

    Raises:
        UserError: a run without weights yet names a folder that does not exist.
    """
    has_cloned = queries.latest_version(store.database) is not None
    archive = Archive(find_folder(run))
    if not archive.folder.exists():
        # The working directory may have changed, which must not cost the run its data.
        if copies := demonstrations.count_recordings(store):
            logger.warning(
                f"warning: {archive.folder} does not exist, so the run keeps its "
                f"copies of {copies} recordings"
            )
        elif run.cloning.recordings is not None and not has_cloned:
            raise UserError(
                f"cloning.recordings {archive.folder} does not exist; correct it, run "
                "`jaxlab record CONFIG`, or pass --cloning.recordings None"
            )
        return
    demos = _encode_archive(run, archive)
    changes = demonstrations.replace_recordings(store, demos)
    if demos and not run.cloning.updates and not run.objective.replay:
        logger.warning(
            "warning: cloning.updates and objective.replay are 0, so the recordings "
            "are not cloned; set either"
        )
    elif changes and has_cloned and run.cloning.updates:
        logger.info(
            "the recordings have changed since this run's cloning, which affects only "
            "the experience pool and replay; to clone them, choose a new --out"
        )


def _encode_archive(run: RLRun, archive: Archive) -> list[Trajectory]:
    recordings, errors = archive.read_all()
    relevant = [x for x in recordings if x.task in run.envs.tasks]
    successes = [x for x in relevant if x.success]
    demos = []
    if successes:
        with contextlib.closing(make_env(run.envs)) as env:
            encoder = Encoder(run, env)
            for recording in successes:
                steps = range(len(recording.texts))
                try:
                    images = [archive.read_image(recording.name, t) for t in steps]
                    demos.append(encoder.encode_episode(recording, images))
                except (UserError, ValueError) as error:
                    errors[recording.name] = str(error)
    for name, error in errors.items():
        logger.warning(f"warning: the recording {name} is not used: {error}")
    counts = Counter(demo.task for demo in demos)
    used = ", ".join(f"{task} {counts[task]}" for task in run.envs.tasks)
    unused = {
        "failed": len(relevant) - len(successes),
        "of other tasks": len(recordings) - len(relevant),
        "unusable": len(errors),
    }
    skipped = ", ".join(f"{n} {reason}" for reason, n in unused.items() if n)
    suffix = f"; not used: {skipped}" if skipped else ""
    logger.info(f"recordings in {archive.folder}: {used}{suffix}")
    return demos


def export_take_overs(run: RLRun, archive: Archive) -> list[str]:
    """Saves the successes of a run's dashboard as recordings; returns the new names."""
    names = []
    with Store(run.out, run.store) as store:
        entries = demonstrations.list_human(store, run.envs.tasks)
        episodes = [
            store.load(x) for x in entries if not demonstrations.is_recording(x)
        ]
    solved = {x.name for x in archive.read_all()[0] if x.success}
    with contextlib.closing(make_env(run.envs)) as env:
        encoder = Encoder(run, env)
        for episode in episodes:
            try:
                recording, images = _to_recording(run, encoder, episode)
            except ValueError as error:
                logger.warning(f"warning: rollout {episode.id} is left out: {error}")
                continue
            if recording.name not in solved:
                archive.write(recording, images)
                solved.add(recording.name)
                names.append(recording.name)
    return names


def _to_recording(
    run: RLRun, encoder: Encoder, episode: Trajectory
) -> tuple[Recording, list[np.ndarray]]:
    texts = [episode.text_at(step) for step in range(episode.length)]
    actions = []
    for tokens, text in zip(episode.tokens, texts, strict=True):
        output = encoder.policy.action(tokens)
        action = to_display_action(output, text, episode.final, encoder.vocabulary)
        if not isinstance(action, Action | ElementAction):
            raise ValueError("actions by label cannot be cloned")
        actions.append(serialize_manual_action(action, text, encoder.vocabulary))
    # The store has no text after the last action, which training never reads.
    texts.append(texts[-1])
    word_ids: list[list[int]] = [[] for _ in texts]
    if not run.envs.page_format and not run.envs.tokenizer:
        rows = episode.instructions
        rows = [episode.instruction] * episode.length if rows is None else list(rows)
        word_ids = [row.tolist() for row in (*rows, rows[-1])]
    recording = Recording(
        env=run.envs.id,
        task=episode.task,
        seed=episode.seed,
        reward=episode.reward,
        success=True,
        screenshots=run.envs.screenshots,
        texts=texts,
        word_ids=word_ids,
        actions=actions,
    )
    return recording, [*episode.images, episode.final]
