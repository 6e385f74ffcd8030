# mkdocs-material is maintained until May 2027. Its successor, Zensical, reads this file.
site_name: jaxlab
site_description: A framework for training models in JAX, whose components also work alone
docs_dir: docs
site_dir: site
exclude_docs: |
  *.py
  __pycache__/
hooks: [docs/hooks.py, docs/command_help.py, docs/front_page.py]
extra_css: [assets/tables.css]
extra:
  polyfills: [assets/iframe-worker.js]

theme:
  name: material
  font: false # system fonts, so that pages make no external requests
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.sections
    - navigation.tabs
    - navigation.top
    - toc.follow

nav:
  - Getting started:
      - Overview: index.md
      - First run: getting-started.md
      - Examples: examples.md
      - Troubleshooting: troubleshooting.md
      - Glossary: glossary.md
      - Upgrading: upgrading.md
  - Guides:
      - Training:
          - Configs: configs.md
          - The built-in model: model.md
          - Optimizers, schedules and EMA: reference/recipes.md
          - Data: data.md
          - Token shards: token_shards.md
          - Fine-tuning: finetuning.md
          - Hugging Face models: huggingface.md
          - Custom models: own_model.md
          - A model from another library: tunix.md
          - GPUs: gpus.md
          - What has run where: tested.md
          - Sharding: sharding.md
          - Clusters and buckets: clusters.md
          - Checkpoints: checkpoints.md
          - TensorBoard: tensorboard.md
          - Combining features: composition.md
      - Communication:
          - Train over slow links: noloco.md
          - Add gossip to your own loop: optax.md
          - Train on machines that come and go: islands.md
          - Speed up tensor parallelism: overlap.md
      - Faults and slow steps:
          - Find where training loses time: health.md
          - Analyze a log: analyze.md
          - Check devices and links: doctor.md
          - Restart a job after faults: supervisor.md
      - GUI agents:
          - Train a GUI agent: rl.md
          - Train on your web application: web_app.md
          - Train on Django's admin: web_app_django.md
          - Train a vision-language model: rl_vlm.md
          - Train on a desktop: desktop.md
          - Train on OSWorld: osworld.md
      - Research:
          - Test whether a gain is real: research.md
          - Let agents run a study: research_agents.md
  - Reference:
      - Commands: reference/commands.md
      - Environment variables: reference/environment.md
      - Training:
          - Configs and runs: reference/configs.md
          - Data formats: reference/data.md
          - Token formats: reference/tokens.md
          - Fine-tuning options: reference/finetuning.md
          - Hugging Face import and export: reference/huggingface.md
          - Parallelism: reference/sharding.md
          - Kernels: reference/kernels.md
          - Buckets: reference/buckets.md
          - Checkpoint details: reference/checkpoints.md
          - Metrics: reference/metrics.md
      - Gossip and NoLoCo: reference/noloco.md
      - Islands: reference/islands.md
      - Overlap (T3): reference/overlap.md
      - The monitor: reference/monitor.md
      - Log analysis: reference/analyze.md
      - The supervisor: reference/health.md
      - SLURM, Kubernetes and Ray: reference/schedulers.md
      - GUI agents (DART): reference/rl.md
      - Web applications: reference/web_app.md
      - Research (freephdlabor): reference/research.md
      - API:
          - api/index.md
          - config: api/config.md
          - train: api/train.md
          - training: api/training.md
          - core: api/core.md
          - data: api/data.md
          - checkpoint: api/checkpoint.md
          - parallel: api/parallel.md
          - inference: api/inference.md
          - models: api/models.md
          - models.hf: api/models.hf.md
          - models.vlm: api/models.vlm.md
          - errors: api/errors.md
          - optim: api/optim.md
          - islands: api/islands.md
          - overlap: api/overlap.md
          - health: api/health.md
          - rl: api/rl.md
          - rl.config: api/rl.config.md
          - rl.envs: api/rl.envs.md
          - rl.policies: api/rl.policies.md
          - research: api/research.md
          - research.verbs: api/research.verbs.md
  - Results:
      - Training: results/training.md
      - Clusters: results/clusters.md
      - Gossip, NoLoCo and islands: results/noloco.md
      - Overlap (T3): results/overlap.md
      - Monitor and supervisor (C4): results/health.md
      - GUI agents (DART): results/rl.md
      - Research (freephdlabor): results/research.md
  - Design:
      - Architecture: architecture.md
      - Guarantees: guarantees.md
      - Dependencies: dependencies.md
      - Gossip, NoLoCo and islands: design/noloco.md
      - Overlap (T3): design/overlap.md
      - Monitor and supervisor (C4): design/health.md
      - GUI agents (DART): design/rl.md
      - Research (freephdlabor): design/research.md

markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.highlight:
      anchor_linenums: true
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true

plugins:
  - search
  - offline # links and search work when the site is opened from disk
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            extensions: [docs/hooks.py]
            heading_level: 2
            members_order: [__all__, source]
            merge_init_into_class: true
            separate_signature: true
            show_labels: false
            show_root_heading: false
            show_root_toc_entry: false
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
            show_symbol_type_toc: true

# A page or anchor that does not exist is a warning, and `make docs` fails on one.
validation:
  nav:
    omitted_files: warn
    not_found: warn
  links:
    not_found: warn
    anchors: warn
    absolute_links: warn
    unrecognized_links: warn
