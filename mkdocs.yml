# The manual as a site, for Zensical. `make site` builds it from a copy of docs/: see packaging/site/build.sh.
site_name: pmxcfs
site_description: The cluster file system of Proxmox VE in Python, with a lab
copyright: An independent project, not made or supported by Proxmox. AGPL-3.0-or-later.

theme:
  font: false  # the default fonts come from Google
  icon:
    logo: lucide/folder-sync
  features: [content.code.copy, navigation.footer, navigation.path, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, toggle: {icon: lucide/sun, name: Dark theme}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, toggle: {icon: lucide/moon, name: Light theme}}
extra_css: [assets/manual.css]

plugins: [search, offline]
extra:
  polyfills: [assets/iframe-worker.js]  # for the search under file://. The default is a copy on a CDN

# Only what GitHub also renders, so that the pages stay readable there.
markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

nav:
  - Run it:
      - administration.md
      - architecture.md
      - backup.md
      - building.md
      - cluster.md
      - code-map.md
      - compatibility.md
      - design.md
      - faq.md
      - glossary.md
      - guarantees.md
      - ha.md
      - install.md
      - lab-files.md
      - lab-scripts.md
      - lab.md
      - licences.md
      - limitations.md
      - machines.md
      - merge.md
      - monitoring.md
      - network.md
      - performance.md
      - proxmox.md
      - recovery.md
      - release.md
      - security.md
      - testing.md
      - try.md
      - undo.md
      - upgrade.md
      - vagrant.md
      - watch.md
  - Reference:
      - reference/pmxcfs.md
      - reference/pmxcfs-ctl.md
      - reference/pmxcfs-db.md
      - reference/pmxcfs-lab.md
      - reference/metrics.md
      - reference/alerts.md
      - reference/findings.md
      - reference/json.md
      - reference/faults.md
      - reference/invariants.md
      - reference/lab-api.md
      - reference/lab-file.md
  - Formats and protocols:
      - protocol/c-daemon.md
      - protocol/filesystem.md
      - protocol/hardening.md
      - protocol/history.md
      - protocol/interfaces.md
      - protocol/merge.md
      - protocol/replication.md
      - protocol/status.md
      - protocol/system-calls.md
      - protocol/timeouts.md
      - protocol/verification.md
  - CONTRIBUTING.md
  - CHANGELOG.md
