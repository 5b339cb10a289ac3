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
      - guide/own-model.md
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
          - guide/sharding.md
          - guide/lossy.md
          - guide/networks.md
          - guide/backend.md
          - guide/integrations.md
          - guide/internet.md
      - GPUs and NCCL:
          - guide/gpu.md
          - guide/doctor.md
      - Data:
          - guide/tensors.md
          - guide/files.md
          - guide/weight-sync.md
  - Reference:
      - reference/api.md
      - reference/methods.md
      - reference/nccl.md
      - reference/glossary.md
      - Specifications:
          - spec/format.md
          - spec/store-format.md
          - spec/checkpoint-folder.md
          - spec/exchange-protocol.md
          - spec/device-message.md
          - spec/transport-protocol.md
          - spec/history.md
  - Benchmarks:
      - benchmarks/codec.md
      - benchmarks/training.md
      - benchmarks/nccl.md
      - benchmarks/accuracy.md
      - benchmarks/published.md
      - repository/bench/README.md
  - Development:
      - repository/CONTRIBUTING.md
      - internals/architecture.md
      - repository/src/README.md
      - internals/algorithms.md
      - repository/SECURITY.md
  - Changelog: repository/CHANGELOG.md
