from .llm.client import ModelOptions
from .manager.driver import Settings, StudyOutcome
from .study import replay, resume, run, say, status
from .tool import Context, Result, Tool, tool
from .types import AgentSpec, Budget, Ref, ToolError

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
    "replay",
    "resume",
    "run",
    "say",
    "status",
    "tool",
]
