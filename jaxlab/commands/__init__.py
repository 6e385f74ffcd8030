"""The subcommands of `jaxlab`, one module each, imported on demand."""

GROUPS = {
    "Training": {
        "train": "train a language model or a GUI agent from a config",
        "generate": "generate text with a trained model",
        "eval": "evaluate a trained run",
        "export": "export a trained run for transformers, vLLM and llama.cpp",
        "data": "tokenize a corpus ahead of training",
        "configs": "list the shipped configs, or copy one to edit",
    },
    "Communication": {
        "islands": "show the jobs that train one model together, or run a relay",
        "overlap": "tune how a train step overlaps collectives, or report its schedule",
    },
    "Stragglers and faults": {
        "analyze": "find stragglers, stalls and slowdowns in a run, profile or CSV",
        "supervise": "launch a distributed job, detect its faults and restart it",
        "doctor": "check a cluster for slow devices and slow or dead links",
    },
    "GUI agents": {
        "env": "check a custom environment before training an agent in it",
        "record": "record demonstrations for an agent by solving problems in a browser",
        "act": "let a trained agent carry out an instruction in a web application",
    },
    "Experiments": {
        "research": "run a study in which agents answer a question with experiments",
    },
}
"""The commands and their help lines, under the headings of `jaxlab --help`."""
COMMANDS = {name: text for group in GROUPS.values() for name, text in group.items()}
"""Each command's name and its help line."""
MODULES = {name: f"{__name__}.{name}" for name in COMMANDS}
"""Each command's module."""
