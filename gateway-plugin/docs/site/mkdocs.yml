# `make docs` builds the site from the pages that stage.py has prepared.
site_name: Covey
site_description: A KV-cache-aware gateway mesh for LLM inference
site_url: !ENV [SITE_URL, ""]
docs_dir: ../../../target/site-pages
site_dir: ../../../target/site
strict: true
validation: {omitted_files: warn, absolute_links: warn, unrecognized_links: warn, anchors: warn}
not_in_nav: source/
extra_css: [style.css]

# Material is maintained until May 2027. The site avoids plugins, to ease the move to its successor, Zensical.
theme:
  name: material
  font: false                     # The site makes no requests to other hosts.
  icon: {logo: material/bird}
  features: [navigation.footer, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: black
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: black
      toggle: {icon: material/weather-sunny, name: Switch to light mode}

plugins:
  # A dot separates words, so that `queue_timeout` finds `limits.queue_timeout`.
  - search: {separator: '[\s\-.,:=/(){}\[\]"]+'}

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}   # GitHub's anchors

nav:
  - Overview: index.md
  - Start:
      - Demo and quick start: readme.md
      - Install: install.md
      - A laptop with llama.cpp: start-llama-cpp.md
      - vLLM: start-vllm.md
      - Kubernetes: kubernetes.md
  - Use:
      - mesh-mode.md
      - dashboard.md
      - simulate-the-network.md
  - Concepts:
      - policy.md
      - Coverage and convergence: coverage.md
      - overload.md
      - failures.md
  - Set up:
      - gateways.md
      - gateway-resources.md
      - engines.md
      - models.md
      - teams.md
      - zones.md
      - autoscaling.md
  - Operate:
      - operations.md
      - update-engines.md
      - upgrade.md
      - restart.md
      - troubleshooting.md
      - runbook.md
  - Integrate:
      - Client compatibility: clients.md
      - Sidecar: sidecar.md
      - Envoy: envoy.md
      - Inside SMG: smg.md
      - Rust library: embedding.md
  - Evaluate:
      - benchmarks.md
      - simulator.md
      - replay-logs.md
      - size-a-fleet.md
      - calibrate.md
      - accuracy.md
      - Benchmark with AIPerf: aiperf.md
      - limitations.md
      - Security: security.md
  - Reference:
      - Settings: settings.md
      - Commands: commands.md
      - HTTP API: http-api.md
      - Metrics: metrics.md
      - Scenario keys: scenario-keys.md
  - Project:
      - architecture.md
      - protocol.md
      - contributing.md
      - changelog.md
