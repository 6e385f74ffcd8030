from .llm.client import ModelOptions
from .manager.driver import Settings, StudyOutcome
from .study import replay, resume, run, say, status
from .tool import Context, Result, Tool, tool
from .types import AgentSpec, Budget, Ref, ToolError
from .verbs import confirm, facts, paper, try_, verify
from .verbs import open as open

__all__ = [
    "AgentSpec",
    "Budget",
    "Context",
    "ModelOptions",
    "Ref",
    "Result",
    "Settings",
    "StudyOutcome",
    "Tool",
    "ToolError",
    "confirm",
    "facts",
    "paper",
    "replay",
    "resume",
    "run",
    "say",
    "status",
    "tool",
    "try_",
    "verify",
]
