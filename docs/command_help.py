"""A mkdocs hook that fills the command reference with the commands' own help."""

import contextlib
import io
import os
import re
import textwrap
from unittest import mock

from jaxlab.cli import run_command
from jaxlab.commands import COMMANDS
from jaxlab.commands.eval import AgentEvaluation
from jaxlab.research.verbs import VERBS
from jaxlab.system.flags import parse_options

MARKER = "<!-- commands -->"
VARIANTS = {
    "train": ["gpt_gossip", "gpt_noloco", "gui_pix", "gui_web", "gui_smolvlm"],
    "eval": ["RL_RUN"],
    "supervise": ["limits", "agent"],
    "islands": ["relay"],
    "env": ["check"],
    "research": [*VERBS, "run", "resume", "replay", "serve", "log", "library add"],
    "overlap": ["tune"],
}
"""The subcommands and kinds of config that have options of their own."""
GROUP_START = re.compile(r"^(?= \S.*\n -{20,}$)", re.MULTILINE)
"""The position before the underlined title of a group of options, in tyro's help."""


def capture_help(command: str) -> str:
    """Returns a command's help with all flags, without starting a process."""
    flag = "--help-all" if command.split()[0] == "train" else "--help"
    with (
        mock.patch.dict(os.environ, COLUMNS="80"),
        contextlib.redirect_stdout(io.StringIO()) as output,
        contextlib.suppress(SystemExit),
    ):
        if command == "eval RL_RUN":  # the command itself would read the run's config
            parse_options(AgentEvaluation, ["--help"], "jaxlab eval")
        else:
            run_command([*command.split(), flag])
    text = re.sub(r" +\n", "\n", re.sub(r"\x1b\[[\d;]*m", "", output.getvalue()))
    # tyro wraps the options, but not the description.
    return re.sub(r"(?m)^\w.{88,}", lambda line: textwrap.fill(line[0], 80), text)


def drop_known_groups(text: str, known: str) -> str:
    """Removes the groups of options whose flags all occur in `known`."""

    def find_flags(text: str) -> set[str]:
        return {*re.findall(r"^  (--[\w.-]+)", text, re.MULTILINE)}

    usage, *groups = GROUP_START.split(text)
    return usage + "".join(x for x in groups if find_flags(x) - find_flags(known))


def format_reference() -> str:
    """Returns a table of the commands and a section for each, as Markdown."""
    rows = [f"| [`{x}`](#jaxlab-{x}) | {purpose} |" for x, purpose in COMMANDS.items()]
    sections = ["\n".join(["| Command | Use it to |", "|---|---|", *rows])]
    known = ""
    for name in COMMANDS:
        for command in [name, *(f"{name} {x}" for x in VARIANTS.get(name, ()))]:
            text = capture_help(command)
            if name in ("train", "overlap"):  # both take all the flags of a config
                text, known = drop_known_groups(text, known), known + text
            level = "##" if command == name else "###"
            sections += [f"{level} jaxlab {command}", f"```text\n{text.strip()}\n```"]
    return "\n\n".join(sections)


def on_page_markdown(markdown: str, **_: object) -> str:
    """Replaces the marker by the reference."""
    if MARKER not in markdown:
        return markdown
    return markdown.replace(MARKER, format_reference())
