# `make docs` builds the manual into build/site. It fails on a broken link or anchor, and on a page that `nav` lacks.
site_name: Holdfast
site_description: Durable execution for ordinary Python functions
site_dir: build/site
strict: true
use_directory_urls: false
hooks: [docs/site/hooks.py, docs/site/llms.py]
exclude_docs: |
  /site/*.py
  /site/search.js
  __pycache__/
not_in_nav: /source/
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # the theme's fonts would be loaded from Google
  logo: site/logo.svg
  favicon: site/logo.svg
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: white
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: black
      toggle: {icon: material/weather-sunny, name: Switch to light mode}
extra_css: [site/style.css]

plugins:
  - search  # collects the text; docs/site/search.js searches it

markdown_extensions:
  - tables
  - pymdownx.highlight:
      pygments_lang_class: true
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3

nav:
  - Overview: index.md
  - The short path:  # manual.py lists the same pages for the web UI
      - Quickstart: start/quickstart.md
      - Steps and failures: start/tutorial.md
      - An order workflow: start/tutorial-workflow.md
      - Background jobs and production: start/tutorial-production.md
      - Security: operations/security.md
      - Running a cluster: operations/cluster.md
      - Monitoring: operations/monitoring.md
  - "Optional: Getting started":
      - Installation: start/installation.md
      - Coming from other systems: start/coming-from.md
  - "Optional: Writing handlers":
      - handlers/tasks.md
      - handlers/basics.md
      - handlers/steps.md
      - handlers/errors.md
      - handlers/sagas.md
      - handlers/objects.md
      - handlers/workflows.md
      - handlers/calls.md
      - handlers/signals.md
      - handlers/events.md
      - handlers/schedules.md
      - handlers/limits.md
      - handlers/types.md
      - handlers/files.md
      - handlers/versions.md
      - handlers/testing.md
      - handlers/interceptors.md
  - "Optional: Integrations":
      - integrations/clients.md
      - integrations/embedded.md
      - integrations/web-apps.md
      - integrations/django.md
      - integrations/databases.md
      - integrations/kafka.md
      - integrations/agents.md
      - integrations/mcp.md
      - integrations/typescript.md
      - integrations/languages.md
  - "Optional: Operations":
      - operations/small-site.md
      - operations/deploying.md
      - operations/invocations.md
      - operations/capacity.md
      - operations/namespaces.md
      - operations/audit.md
      - operations/backup.md
      - operations/runbook.md
  - "Optional: Releases":
      - source/CHANGELOG.md.md
      - operations/compatibility.md
      - operations/upgrading.md
  - "Optional: Help":
      - help/troubleshooting.md
      - help/patterns.md
      - help/glossary.md
      - source/SECURITY.md.md
  - "Optional: Files to copy":
      - downloads/assistants.md
  - "Optional: Reference":
      - reference/api.md
      - reference/commands.md
      - reference/settings.md
      - reference/http-api.md
      - reference/admin-api.md
      - reference/permissions.md
      - reference/sql.md
      - reference/metrics.md
      - reference/troubles.md
      - reference/failures.md
      - reference/statuses-and-resets.md
      - reference/erasure-and-audit.md
      - reference/values.md
      - reference/cron.md
      - reference/agent-differences.md
      - reference/restate.md
      - reference/tested.md
      - reference/performance.md
      - reference/upgrading-older.md
  - "Optional: Internals":
      - Architecture: ARCHITECTURE.md
      - internals/engine.md
      - internals/replication.md
      - internals/storage.md
      - internals/invoker.md
      - internals/endpoint-protocol.md
      - internals/sdk.md
      - internals/step-execution.md
      - internals/cancellation.md
      - internals/messages-and-limits.md
      - internals/frameworks.md
      - internals/administration.md
      - internals/terms.md
      - source/CONTRIBUTING.md.md
      - internals/recipes.md
      - internals/formats.md
      - internals/writing-tests.md
      - internals/simulation.md
      - internals/writing-docs.md
      - internals/releasing.md
