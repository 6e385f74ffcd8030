from .action_conversion import to_gesture
from .api import (
    Action,
    Crash,
    Kind,
    action_space,
    encode_instruction,
    observation_space,
)
from .base import GestureEnv
from .desktop.display import Display
from .desktop.osworld import OSWorldEnv
from .desktop.tasks import DESKTOP_TASKS
from .gestures import Click, Drag, Point, Press, Scroll, Type, ends_episode
from .pix.env import PixEnv
from .web.app import WebAppEnv, WebProblem
from .wrappers.screen import ScreenAdapter

__all__ = [
    "DESKTOP_TASKS",
    "Action",
    "Click",
    "Crash",
    "Display",
    "Drag",
    "GestureEnv",
    "Kind",
    "OSWorldEnv",
    "PixEnv",
    "Point",
    "Press",
    "ScreenAdapter",
    "Scroll",
    "Type",
    "WebAppEnv",
    "WebProblem",
    "action_space",
    "encode_instruction",
    "ends_episode",
    "observation_space",
    "to_gesture",
]
