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
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            preload_modules: [topology]
            show_root_heading: true
            show_signature_annotations: true
            separate_signature: true
            merge_init_into_class: true
            members_order: source
            inherited_members: true
            show_source: false
            heading_level: 3
nav:
  - Ten minutes: index.md
  - Using:
      - Jobs: jobs.md
      - Strategies: strategies.md
      - Constraints: constraints.md
      - Models: models.md
      - Names of models: names.md
      - The Hugging Face hub: hub.md
      - HTTP API: api.md
      - Images: images.md
      - Python: python.md
      - Tasks: tasks.md
      - Training: training.md
      - Training through a pipeline: training-pipeline.md
  - Operating:
      - Operations: operations.md
      - Configuration: configuration.md
      - Networks: networks.md
      - RDMA: rdma.md
      - Hardware: hardware.md
      - Devices: devices.md
      - llama.cpp on GPUs: llama-cpp.md
      - How models reach sites: weights.md
      - Sharing with friends: sharing.md
      - Keep long prompts cached: prefix-cache.md
      - Users and quotas: users.md
      - When a site is lost: failover.md
      - Upgrading: upgrading.md
  - Security:
      - Threat model: security.md
      - Identity and encryption: security-identity.md
      - Who may do what: security-access.md
      - Models and weights: security-models.md
      - Users' code: security-code.md
      - Tested attacks: security-tests.md
  - Internals:
      - Architecture: architecture.md
      - Gossip: design-gossip.md
      - Transport and weights: design-transport.md
      - Sites behind NAT: design-nat.md
      - The planner: design-planner.md
      - Inference: design-inference.md
      - Recovery: design-recovery.md
      - Tasks, training and cluster nodes: design-workloads.md
      - Contributing: contributing.md
  - Benchmarks: benchmarks.md
  - Known limitations: limitations.md
