from .api import (
    Action,
    Crash,
    Kind,
    action_space,
    encode_instruction,
    observation_space,
)
from .desktop.display import Display
from .desktop.osworld import OSWorldEnv
from .desktop.tasks import DESKTOP_TASKS
from .gestures import Click, Drag, Point, Press, Scroll, Type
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
    "observation_space",
]
