"""LLM agents that plan and run training experiments and write them up (freephdlabor).

An experiment runs `jaxlab train`, or any program that reports a metric. A study is led
by the built-in agents, or by the user or their own agent through the verbs.

| module | contents |
| --- | --- |
| `study`, `dashboard` | start, resume, replay and steer a study; its web UI |
| `verbs`, `verb_flags`, `mcp_server` | the verbs with which any agent leads a study |
| `improvement` | the loop behind open, try and confirm |
| `baseline`, `tree_tries`, `winner` | what open, try and apply do in a project |
| `manager` | agent loop, agent definitions, budgets, plug-ins, the rule-based model |
| `llm` | model client, prompts, context compaction |
| `storage`, `memory` | workspace and journal; notes and runs shared across studies |
| `ideation` | from a question to a plan |
| `experimentation`, `patching` | preregistration and runs; sandboxed code changes |
| `statistics` | hypothesis tests and verdicts |
| `writeup`, `literature` | facts, figures and the paper; its bibliography |
| `review` | the gates that check a paper's numbers, and `verify` |
"""

import lazy_loader as lazy

# Imported eagerly, so that the function shadows the submodule of the same name.
from jaxlab.research.tool import tool as tool

__getattr__, __dir__, __all__ = lazy.attach_stub(__name__, __file__)
