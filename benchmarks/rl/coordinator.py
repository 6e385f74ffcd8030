"""Measures how many full-HD action requests a second the coordinator passes on.

    python -m benchmarks.rl.coordinator

A request has five screenshots, as in DART's released code. A second process plays the
slots and a worker that answers at once, over the real encrypted channel. It compresses
beforehand, since on a cluster other hosts do that. The baseline sends raw pixels.

The paper reports 43.6 actions a minute. Its 180 environments, 67.7 % busy, would send
more if all their actions counted: `STEP_S` is our assumption, as it gives no step time.
"""

import argparse
import functools
import multiprocessing
import statistics
import tempfile
import time
from pathlib import Path

import numpy as np
from PIL import Image

from benchmarks.common.report import print_report
from jaxlab.rl import messages, protocol
from jaxlab.rl.config import RLRun
from jaxlab.rl.data_manager.schema import ModelVersion
from jaxlab.rl.runtime.coordinator import Coordinator

HISTORY = 5
SLOTS = 4
STEP_S = 3.0
FIGURES = Path(__file__).parents[2] / "docs/figures"


def make_screens() -> dict[str, messages.Screenshot]:
    """Returns a desktop full of application windows, and one with a grainy photo."""
    window = np.asarray(Image.open(FIGURES / "tensorboard_overview.png").convert("RGB"))
    desktop = np.tile(window, (3, 3, 1))[:1080, :1920].copy()
    photo = desktop.copy()
    photo[:540, :960] = np.random.default_rng(0).integers(100, 148, (540, 960, 3))
    return {
        "raw pixels": desktop,
        "applications": messages.compress_image(desktop),
        "a quarter photograph": messages.compress_image(photo),
    }


def play_peers(keys: messages.Keys, image: messages.Screenshot) -> None:
    """Keeps `SLOTS` requests in flight, and answers them, until it is killed."""
    tokens = np.zeros(256, np.int32)
    logp = np.zeros(256, np.float32)
    before = [(image, tokens)] * (HISTORY - 1)
    request = functools.partial(
        protocol.Act, image=image, instruction=tokens, text="", least=0, before=before
    )
    response = functools.partial(
        protocol.Acted,
        name="worker0",
        tokens=tokens,
        logp=logp,
        entropy=logp,
        version=0,
        worker=0,
        action={},
    )
    with messages.connect(keys) as channel:
        channel.send("serve", protocol.Serve(name="worker0"))
        channel.send("loaded", protocol.Loaded(name="worker0", version=0))
        for index in range(SLOTS):
            channel.send("act", request(slot=f"host0/{index}", rollout=index, t=0))
        while received := channel.receive(30.0):
            for _, kind, body in received:
                if kind == "act":
                    channel.send(
                        "acted", response(rollout=body["rollout"], t=body["t"])
                    )
                elif kind == "acted":
                    index = body["rollout"]
                    slot = f"host0/{index}"
                    channel.send(
                        "act", request(slot=slot, rollout=index, t=body["t"] + 1)
                    )


def measure(image: messages.Screenshot, seconds: float) -> dict[str, float]:
    """Returns the rate of requests, and the CPU time of all the process's threads."""
    keys = messages.new_keys()
    context = multiprocessing.get_context("spawn")
    peers = context.Process(target=play_peers, args=(keys, image), daemon=True)
    with tempfile.TemporaryDirectory() as out, messages.listen(keys) as channel:
        coordinator = Coordinator(RLRun(out=out), channel)
        coordinator.router.publish(ModelVersion(0, 0, "", ""))
        peers.start()

        def pass_on_round() -> None:
            goal = coordinator.num_actions + SLOTS
            while coordinator.num_actions < goal:
                if not peers.is_alive():
                    raise SystemExit("the slots and the worker have exited")
                coordinator.step(0.02)

        pass_on_round()
        first = coordinator.num_actions
        start = time.monotonic()
        start_cpu = time.process_time()
        while time.monotonic() - start < seconds:
            pass_on_round()
        count = coordinator.num_actions - first
        result = {
            "requests_per_second": count / (time.monotonic() - start),
            "cpu_ms_per_request": 1000 * (time.process_time() - start_cpu) / count,
            "mb_per_request": HISTORY * len(messages.pack(image)) / 1e6,
        }
        peers.kill()
        peers.join()
    return result


def main() -> None:
    """Measures each kind of screen in turn, and prints the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=4.0)
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    screens = make_screens()
    results = {name: [] for name in screens}
    for _ in range(options.repeats):
        for name, image in screens.items():
            results[name].append(measure(image, options.seconds))
    medians = {
        name: {key: statistics.median(row[key] for row in rows) for key in rows[0]}
        for name, rows in results.items()
    }
    paper = {"reported": 43.6 / 60, "all_environments": 180 * 0.677 / STEP_S}
    print_report(
        {
            "benchmark": "rl_coordinator",
            "options": vars(options),
            "paper_requests_per_second": paper,
            "screens": medians,
        }
    )


if __name__ == "__main__":
    main()
