# The manual as a site: `make docs`. tools/site_hooks.py adds the files that it links to.
site_name: gradwire
site_dir: build/site
strict: true
use_directory_urls: false # so that it also opens from a folder; search needs a server
extra_css: [site.css]
hooks: [tools/site_hooks.py]

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.sections, navigation.tabs, search.highlight]

validation:
  absolute_links: warn
  anchors: warn
  omitted_files: warn
  unrecognized_links: warn

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3, slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [python]
          options:
            docstring_style: null
            extensions: ["tools/docstrings.py:PlainDocstrings"]
            filters: ["!^_"]
            inherited_members: true
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_labels: false
            show_root_heading: true
            show_source: false

not_in_nav: /repository/

nav:
  - Home: index.md
  - Papers:
      - papers/codec.md
      - papers/dgc.md
      - papers/lgc.md
      - papers/gennorm.md
      - papers/ans.md
  - Guides:
      - Getting started:
          - guide/install.md
          - guide/troubleshooting.md
          - limitations.md
      - C++ and MPI:
          - guide/cpp.md
          - guide/mpi.md
      - PyTorch:
          - guide/ddp.md
          - guide/fsdp.md
          - guide/lossy.md
          - guide/nodes.md
          - guide/frameworks.md
          - guide/sharded-optimizer.md
          - guide/backend.md
          - guide/tensor-parallel.md
          - guide/pipeline.md
      - NCCL:
          - guide/gpu.md
          - guide/clusters.md
          - guide/gpu-lossy.md
          - guide/doctor.md
          - guide/network.md
      - Across the internet:
          - guide/diloco.md
          - guide/gossip.md
          - guide/flower.md
          - guide/torchft.md
      - Data:
          - guide/tensors.md
          - guide/files.md
          - guide/weight-sync.md
          - guide/model-compression.md
  - Reference:
      - Interfaces:
          - reference/python.md
          - reference/methods.md
          - reference/cli.md
          - reference/cpp.md
          - reference/building.md
          - reference/glossary.md
      - Behavior:
          - reference/ddp.md
          - reference/sharding.md
          - reference/networks.md
          - reference/nccl.md
          - reference/nccl-status.md
          - reference/rehearsal.md
          - reference/doctor.md
          - reference/devices.md
          - reference/integrations.md
          - reference/backend.md
          - reference/decentralized.md
          - reference/mpi.md
          - reference/tensors.md
          - reference/testing.md
      - Specifications:
          - spec/format.md
          - spec/store-format.md
          - spec/exchange-protocol.md
          - spec/transport-protocol.md
          - spec/history.md
  - Benchmarks:
      - benchmarks/codec.md
      - benchmarks/training.md
      - benchmarks/nccl.md
      - benchmarks/accuracy.md
      - benchmarks/published.md
      - benchmarks/systems.md
      - benchmarks/diloco.md
      - benchmarks/federated.md
      - benchmarks/deltas.md
      - repository/bench/README.md
  - Development:
      - repository/CONTRIBUTING.md
      - internals/architecture.md
      - repository/src/README.md
      - internals/algorithms.md
      - internals/extending.md
      - repository/SECURITY.md
  - Changelog: repository/CHANGELOG.md
