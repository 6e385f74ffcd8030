"""Exports a trained run as a Hugging Face checkpoint.

jaxlab export runs/finetune_hf my-model --step best
jaxlab export runs/lora my-adapter --adapter
jaxlab export runs/gui_smolvlm my-agent
"""

import dataclasses
import sys

from jaxlab.errors import ConfigError
from jaxlab.inference.export_options import Export
from jaxlab.system.flags import parse_options, program_name


def main(arguments: list[str]) -> None:
    """Exports the run that the command line names."""
    options = parse_options(Export, arguments, program_name("export"))
    # These load JAX, which `--help` and a wrong flag need not wait for.
    from jaxlab.config import Run
    from jaxlab.inference import export
    from jaxlab.models.hf.export import check_empty_folder
    from jaxlab.storage import as_path
    from jaxlab.training import saved_run

    check_empty_folder(options.folder)  # before the weights are read
    folder = as_path(options.folder).resolve()  # the export may replace "."
    run = export.load_exportable_run(options.run, options.code)
    if options.text_only and (options.adapter or not isinstance(run, Run)):
        raise ConfigError("--text-only applies to a merged language model; remove it")
    if isinstance(run, Run):
        if options.step == "best":
            step = saved_run.find_best_step(saved_run.to_folder(options.run))
            print(f"the best checkpoint is that of step {step}")
            options = dataclasses.replace(options, step=step)
        export.export_language_model(options, run, warn=_print_warning)
    elif options.step is not None:
        raise ConfigError("an RL run exports only its latest policy; remove --step")
    else:
        from jaxlab.inference import policy_export  # it loads the environments

        policy_export.export_policy(options, run, warn=_print_warning)
    files = folder.iterdir()
    size = sum(path.stat().st_size for path in files if path.is_file())
    print(f"wrote {options.folder}, {size / 1e6:,.1f} MB")


def _print_warning(message: str) -> None:
    print(f"warning: {message}", file=sys.stderr)
