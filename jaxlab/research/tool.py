"""The `tool` decorator, which exposes a Python function to agents."""

import dataclasses
import inspect
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, Literal

import docstring_parser

from jaxlab.research.storage.journal import Event
from jaxlab.research.storage.workspace import Workspace
from jaxlab.research.study_format import StudyFormat, read_format
from jaxlab.research.types import Ref, ToolError


@dataclasses.dataclass(frozen=True)
class Result:
    """A tool's return value together with references to workspace files."""

    value: Any
    """A JSON-serializable value."""
    refs: tuple[Ref, ...] = ()


@dataclasses.dataclass(frozen=True)
class Context:
    """The first argument of every tool: its access to the running study."""

    workspace: Workspace
    agent: str
    call: str
    """ID of this call, which is unchanged when a resumed study repeats it."""
    options: dict[str, Any]
    """The study's options: model, compare, sweep, metric, parallel, past, ..."""
    record: Callable[..., Event]
    """`record(kind, **data)` appends an event to the journal."""
    events: Callable[[], Sequence[Event]]
    """Returns all events so far."""
    start_run: Callable[..., Event]
    """`start_run(run_id, **data)` records `run_start`; call it before launching the
    process. Raises `BudgetSpent` if the run budget is exhausted, and `Held` or
    `Denied` if the user has intervened."""
    poll: Callable[[], bool]
    """Returns True if a user message is pending, in which case the tool should return
    early. Long-running tools call it a few times a second. Raises `Interrupted` or
    `BudgetSpent`."""
    admit_plan: Callable[[int], None] = lambda plan: None
    """`admit_plan(number)` returns once the user allows the plan's next run. Raises
    `Held` or `Denied` otherwise."""
    check_cancelled: Callable[[], None] = dataclasses.field(
        default=lambda: None, kw_only=True
    )
    """Raises if the caller of a verb has cancelled it; `start_run` checks this too."""

    @property
    def format(self) -> StudyFormat:
        """The study's format."""
        return read_format(self.options)


@dataclasses.dataclass(frozen=True)
class Tool:
    """A function that agents can call as `fn(context, **arguments)`."""

    fn: Callable[..., Any]
    name: str
    purpose: str
    kind: Literal["pure", "idempotent", "once"]
    """Recovery of a call that a crash interrupted. `pure`: it is repeated.
    `idempotent`: it is repeated, and the function skips finished work (a run, by its
    ID). `once`: its outcome is reported as unknown."""
    description: str = ""
    """The description sent to the model; empty: `purpose`."""
    argument_help: tuple[tuple[str, str], ...] = ()
    """The name and description of each documented argument."""

    def __call__(self, *args: object, **kwargs: object) -> Any:
        """Calls the function."""
        return self.fn(*args, **kwargs)

    @cached_property
    def arguments(self) -> Any:
        """A pydantic model of the arguments, derived from the signature."""
        from pydantic import ConfigDict, create_model

        fields: dict[str, Any] = {}
        parameters = list(inspect.signature(self.fn, eval_str=True).parameters.values())
        for p in parameters[1:]:
            default = ... if p.default is p.empty else p.default
            fields[p.name] = (p.annotation, default)
        config = ConfigDict(extra="forbid", strict=False)
        return create_model(self.name, __config__=config, **fields)

    @cached_property
    def schema(self) -> dict[str, Any]:
        """JSON schema of the arguments."""
        schema = self.arguments.model_json_schema()
        for name, text in self.argument_help:
            if name in schema["properties"]:
                schema["properties"][name]["description"] = text
        return schema

    def validate(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Returns the coerced arguments with defaults, or raises `ToolError`."""
        from pydantic import ValidationError

        try:
            validated = self.arguments.model_validate(arguments)
        except ValidationError as error:
            first = error.errors()[0]
            location = ".".join(map(str, first["loc"]))
            raise ToolError(f"{self.name}: {location}: {first['msg']}") from None
        return {name: getattr(validated, name) for name in type(validated).model_fields}


def tool(
    kind: Literal["pure", "idempotent", "once"] = "pure", name: str | None = None
) -> Callable[[Callable[..., Any]], Tool]:
    """Returns a decorator that turns a function into a `Tool`.

    The function takes a `Context` and JSON-typed arguments, and returns a JSON value or
    a `Result`. The message of a `ToolError` that it raises becomes the agent's result.
    Its name, signature and docstring are sent to the model. An `Args:` section
    describes the arguments.

    `kind` sets how a call that a crash interrupted is recovered; see `Tool.kind`.
    `name` defaults to the function's.

    Examples:
        >>> from jaxlab.research import Context, tool
        >>> @tool("pure")
        ... def count_files(context: Context, folder: str = "runs") -> int:
        ...     "Counts the files in a folder of the workspace."
        ...     return len(context.workspace.files(folder))
        >>> count_files.validate({})
        {'folder': 'runs'}
    """

    def decorator(fn: Callable[..., Any]) -> Tool:
        doc = inspect.getdoc(fn) or ""
        paragraphs = [" ".join(paragraph.split()) for paragraph in doc.split("\n\n")]
        params = docstring_parser.parse(doc).params if "\nArgs:\n" in doc else []
        helps = [(p.arg_name, " ".join((p.description or "").split())) for p in params]
        text = "\n".join(p for p in paragraphs if not (helps and p.startswith("Args:")))
        return Tool(fn, name or fn.__name__, paragraphs[0], kind, text, tuple(helps))

    return decorator
