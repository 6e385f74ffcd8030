"""The commands of `jaxlab`: a module each, which is imported when it is asked for."""

COMMANDS = {
    "train": "train what a config describes",
    "generate": "write text with a trained model",
    "eval": "say how good a trained run is",
    "export": "write a trained run for transformers, vLLM and llama.cpp",
    "data": "encode a corpus into token files beforehand",
    "configs": "list the configs that are shipped, or copy one to edit",
    "supervise": "run a command on several processes and hosts, and keep it running",
    "islands": "show the jobs that train one model together, or relay between them",
    "env": "check an environment of your own before an agent is trained in it",
    "research": "have a group of agents answer a question with runs",
    "overlap": "show which communication a training step hides on a TPU or GPU",
}
"""name, which is the module's as well, to what it does"""
