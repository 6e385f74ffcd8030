"""Analyzes the memory traffic of small HLO programs."""

from pathlib import Path

from jaxlab.overlap import schedule_report

# Abridged output of libtpu and the CUDA plugin. %x is bf16[1024,1024], 2 MiB.
HEAD = (Path(__file__).parent / "collectives.hlo").read_text()
MATMUL = '  %dot.1 = bf16[1024,1024] convolution(%x, %x), "estimated_cycles":"75000"\n'


def make_module(*lines):
    return HEAD + "".join(lines) + "}\n"


def analyze(*lines):
    return schedule_report(make_module(*lines))
