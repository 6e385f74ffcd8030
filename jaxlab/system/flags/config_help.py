"""The help of a config's flags: a summary on one screen, one section, or all.

A section is a field of the config that holds a dataclass. Its other fields form the
section `general`.
"""

import dataclasses
import inspect
import shlex
import sys
import textwrap
from collections.abc import Iterator, Sequence
from typing import Any, ClassVar, NamedTuple, NoReturn

from jaxlab.errors import ConfigError
from jaxlab.system.flags.parser import parse_options, unwrap_help

GENERAL = "general"
USUAL_FIELDS = {
    "out": "run folder; a run resumes from it",
    "steps": "optimizer steps or RL updates, in all",
    "epochs": "passes over the data, not steps",
    "batch_size": "global batch size, in sequences",
    "seq_len": "sequence length, in tokens",
    "groups": "groups of rollouts per update",
    "seed": "random seed",
    "data.corpus": "file, folder, URL or Hub dataset",
    "data.tokenizer": "bytes, bpe:SIZE, a file, or init",
    "init.path": "pretrained model to start from",
    "model.layers": "number of transformer blocks",
    "model.width": "hidden size",
    "lora.rank": "LoRA rank; 0: no LoRA",
    "envs.id": "gymnasium id of the environment",
    "envs.tasks": "tasks to train on",
    "envs.hosts": "environment host processes",
    "envs.slots": "environments per host process",
    "envs.max_steps": "maximum actions in an episode",
    "cloning.updates": "steps of behavior cloning before RL",
    "rollout.workers": "policy inference processes",
    "dashboard_port": "port of the web dashboard",
    "optimizer.lr": "peak learning rate",
    "optimizer.inner.lr": "peak learning rate of each replica",
    "optimizer.inner_steps": "steps between exchanges",
    "island.name": "this job's name among the islands",
    "island.rendezvous": "where the islands find each other",
    "mesh.fsdp": "devices that shard the weights",
    "evaluate.every": "steps between evaluations",
    "checkpoint.every": "steps between checkpoints",
}
"""The summary shows those of these fields that a config has, with these texts."""
MAX_OWN_FIELDS = 6
"""The number of fields of a user's own class that fit into the summary."""
WIDTH = 80
_FLAG_WIDTH = 38


class HelpRequest(NamedTuple):
    """The help that a command line asks for; by default the summary."""

    section: str | None = None
    is_complete: bool = False


def take_help(arguments: Sequence[str]) -> tuple[HelpRequest | None, list[str]]:
    """Returns the request of `--help [SECTION]` or `--help-all`, and the rest."""
    request = None
    others = []
    pending = list(arguments)
    while pending:
        argument = pending.pop(0)
        flag, _, section = argument.partition("=")
        if flag in ("--help-all", "--help_all"):
            request = HelpRequest(is_complete=True)
        elif flag in ("-h", "--help"):
            if not section and pending and not pending[0].startswith("-"):
                section = pending.pop(0)
            request = HelpRequest(section or None)
        else:
            others.append(argument)
    return request, others


def print_help(config: Any, request: HelpRequest, prog: str) -> NoReturn:
    """Prints all flags of a config or those of a section, as requested, and exits.

    Raises:
        ConfigError: the config has no such section.
    """
    cls = type(config)
    if request.section is not None:
        cls = _restrict_to_section(config, request.section)
    parse_options(cls, ["--help"], prog, default=config)
    sys.exit(0)


def group_by_section(config: Any) -> dict[str, list[str]]:
    """Returns the names of the config's fields in each section, `general` first."""
    sections: dict[str, list[str]] = {GENERAL: []}
    for field in dataclasses.fields(config):
        is_section = dataclasses.is_dataclass(type(getattr(config, field.name)))
        section = field.name.replace("_", "-") if is_section else GENERAL
        sections.setdefault(section, []).append(field.name)
    return sections


def format_summary(config: Any, sections: Sequence[str], prog: str) -> str:
    """Returns one screen with the usual flags, their values, and the sections."""
    rows = [_format_row(*row) for row in _list_usual_flags(config)]
    section_list = textwrap.fill(
        f"Sections: {', '.join(sections)}",
        WIDTH,
        subsequent_indent="  ",
        break_on_hyphens=False,
    )
    more = [
        _format_row("--help SECTION", "all flags of one section"),
        _format_row("--help-all", "all flags"),
    ]
    paragraphs = [
        f"usage: {prog} [--FLAG VALUE ...]\n"
        "CONFIG is a file, or a name such as gpt_tiny; `jaxlab configs` lists them.",
        *_describe_class(type(config)),
        "\n".join(["Usual flags, with this config's values:", *rows]),
        "\n".join(["Further flags:", *more]),
        section_list,
    ]
    return "\n\n".join(paragraphs)


def _restrict_to_section(config: Any, section: str) -> type:
    """Returns a subclass of the config in which tyro sees only one section's fields."""
    sections = group_by_section(config)
    # A nested section, such as optimizer.inner, is shown with its parent.
    name = section.partition(".")[0].replace("_", "-")
    if name not in sections:
        raise ConfigError(
            f"--help {section} names no section; this config has {', '.join(sections)}"
        )
    hidden = [
        x.name for x in dataclasses.fields(config) if x.name not in sections[name]
    ]
    cls = type(config)
    namespace = {
        "__annotations__": dict.fromkeys(hidden, ClassVar),
        "__doc__": f"The flags of the section {name}.",
        "__module__": cls.__module__,
    }
    return type(cls.__name__, (cls,), namespace)


def _describe_class(cls: type) -> list[str]:
    """Returns the first paragraph of the nearest docstring, and a short second one."""
    for kind in cls.__mro__[:-1]:
        docstring = inspect.cleandoc(kind.__doc__ or "")
        is_generated = docstring.startswith(f"{kind.__name__}(")  # by @dataclass
        if docstring and not is_generated:
            first, *others = docstring.split("\n\n")
            short = [text for text in others[:1] if len(text) <= 2 * WIDTH]
            return [textwrap.fill(text, WIDTH, max_lines=3) for text in (first, *short)]
    return []


def _list_usual_flags(config: Any) -> Iterator[tuple[str, str]]:
    """Yields each flag of the summary with its value, and its help."""
    own_fields = _list_own_fields(config)
    texts = {field.name: field.metadata.get("help", "") for field in own_fields}
    texts |= {path: text for path, text in USUAL_FIELDS.items() if path not in texts}
    values = dict(_walk_fields(config))
    for path, text in texts.items():
        if path in values:
            yield f"--{path.replace('_', '-')} {_format_value(values[path])}", text
    if hasattr(config, "optimizer"):
        yield "--optimizer NAME", "another optimizer, such as muon"


def _list_own_fields(config: Any) -> list[dataclasses.Field]:
    """Returns the first general fields that the user's class adds to jaxlab's."""
    unwrap_help(config)
    inherited = {
        name
        for kind in type(config).__mro__
        if kind.__module__.startswith("jaxlab.")
        for name in getattr(kind, "__dataclass_fields__", ())
    }
    own = {*group_by_section(config)[GENERAL]} - inherited
    fields = [x for x in dataclasses.fields(config) if x.name in own and x.init]
    return fields[:MAX_OWN_FIELDS]


def _walk_fields(config: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the dotted name and the value of each field that is not a section."""
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        if dataclasses.is_dataclass(type(value)):
            yield from _walk_fields(value, f"{prefix}{field.name}.")
        else:
            yield prefix + field.name, value


def _format_value(value: object) -> str:
    """Returns a value as it is typed on a command line."""
    items = value if isinstance(value, tuple | list) else [value]
    return shlex.join(map(str, items))


def _format_row(flag: str, text: str) -> str:
    """Returns a flag and its help in two columns, or two lines if the flag is long."""
    flag = _truncate(" ".join(flag.split()), WIDTH - 2)
    text_column = _FLAG_WIDTH + 4
    text = _truncate(text, WIDTH - text_column)
    if len(flag) > _FLAG_WIDTH and text:
        return f"  {flag}\n{' ' * text_column}{text}"
    return f"  {flag:{_FLAG_WIDTH}}  {text}".rstrip()


def _truncate(text: str, width: int) -> str:
    return text if len(text) <= width else text[: width - 3] + "..."
