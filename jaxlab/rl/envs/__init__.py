"""GUI environments for DART, with their shared action and observation spaces.

Importing this package registers the `jaxlab/...` ids with gymnasium, and loads neither
JAX nor any environment. `gymnasium.make("jaxlab.rl.envs:jaxlab/Pix-v0")` imports it.
"""

import lazy_loader as lazy
from gymnasium.envs.registration import register

__getattr__, __dir__, __all__ = lazy.attach_stub(__name__, __file__)

register("jaxlab/Pix-v0", "jaxlab.rl.envs.pix.env:PixEnv")
register("jaxlab/MiniWoB-v0", "jaxlab.rl.envs.web.miniwob:MiniWoBEnv")
register("jaxlab/Farama-v0", "jaxlab.rl.envs.web.adapters:FaramaEnv")
register("jaxlab/BrowserGym-v0", "jaxlab.rl.envs.web.adapters:BrowserGymEnv")
register("jaxlab/Desktop-v0", "jaxlab.rl.envs.desktop.env:DesktopEnv")
register(
    "jaxlab/DesktopSmall-v0",
    "jaxlab.rl.envs.desktop.env:DesktopEnv",
    kwargs={"scale": 2},
)
register(
    "jaxlab/OSWorld-v0",
    "jaxlab.rl.envs.desktop.osworld:OSWorldEnv",
    # The pause is DART-GUI's, and the other waits are those of OSWorld's runner.
    kwargs={
        "size": (1080, 1920),
        "boot_seconds": 60,
        "pause_seconds": 5,
        "settle_seconds": 20,
    },
)
