# The documentation as a site: `make docs` writes it to build/docs.
site_name: Isthmus
site_description: One language model on devices at several sites that are far apart
docs_dir: docs
site_dir: build/docs
use_directory_urls: false
strict: true
theme:
  name: mkdocs
  color_mode: auto
  user_color_mode_toggle: true
  highlightjs: false  # it would come from another host
validation:
  anchors: warn
  omitted_files: warn
markdown_extensions:
  - toc: {permalink: "#"}
hooks: [scripts/source_links.py]
plugins:
  - search
nav:
  - Ten minutes: index.md
  - Guide:
      - guide/run-a-model.md
      - guide/use-your-gpu.md
      - guide/use-your-tools.md
      - guide/use-it-from-python.md
      - guide/connect-sites.md
      - guide/sharing.md
      - guide/faster.md
      - guide/keep-it-running.md
      - guide/update-a-service.md
      - guide/rehearse-a-failure.md
      - guide/save-power-and-money.md
      - guide/run-tasks.md
      - guide/train.md
  - Reference:
      - reference/commands.md
      - reference/configuration.md
      - reference/constraints.md
      - reference/api.md
      - reference/python.md
      - reference/python-topology.md
      - reference/python-transport.md
      - reference/python-simulations.md
      - reference/metrics.md
      - reference/jobs.md
      - reference/services.md
      - reference/models.md
      - reference/model-files.md
      - reference/ollama.md
      - reference/drafts.md
      - reference/failover.md
      - reference/hardware.md
      - reference/named-hardware.md
      - reference/networks.md
      - reference/clusters.md
      - reference/scenarios.md
      - reference/power.md
      - reference/deployment.md
      - reference/upgrading.md
      - reference/tasks.md
      - reference/training.md
      - reference/security.md
      - reference/tested-attacks.md
  - Design:
      - design/architecture.md
      - design/gossip.md
      - design/transport.md
      - design/nat.md
      - design/identity.md
      - design/planner.md
      - design/inference.md
      - design/requests.md
      - design/recovery.md
      - design/owners.md
      - design/workloads.md
      - design/alternatives.md
  - Benchmarks: benchmarks.md
  - Known limitations: limitations.md
  - Contributing: contributing.md
