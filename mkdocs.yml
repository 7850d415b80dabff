# The manual as a site, for Zensical. `make site` builds it from a copy of docs/: see packaging/site/build.sh.
site_name: pmxcfs
site_description: The cluster file system of Proxmox VE in Python, with a lab
copyright: An independent project, not made or supported by Proxmox. AGPL-3.0-or-later.

theme:
  font: false  # the default fonts come from Google
  icon:
    logo: lucide/folder-sync
  features: [navigation.footer, navigation.path, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, toggle: {icon: lucide/sun, name: Dark theme}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, toggle: {icon: lucide/moon, name: Light theme}}
extra_css: [assets/manual.css]
extra_javascript: [assets/recipes.js]

plugins: [search, offline]
extra:
  polyfills: [assets/iframe-worker.js]  # for the search under file://. The default is a copy on a CDN

# Only what GitHub also renders, so that the pages stay readable there.
markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - pymdownx.quotes: {callouts: true}  # > [!WARNING]
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

nav:
  - Overview: index.md
  - Run it:
      - install.md
      - upgrade.md
      - administration.md
      - backup.md
      - restore.md
      - changes.md
      - undo.md
      - Nodes and corosync.conf: cluster.md
  - When it breaks:
      - troubleshooting.md
      - network.md
      - recovery.md
      - merge.md
  - What to expect:
      - guarantees.md
      - compatibility.md
      - security.md
      - security-policy.md
      - performance.md
  - The lab:
      - lab.md
      - lab-tests.md
      - writing-tools.md
      - lab-runtimes.md
  - Reference:
      - reference/pmxcfs.md
      - reference/pmxcfs-ctl.md
      - reference/pmxcfs-db.md
      - reference/pmxcfs-lab.md
      - reference/metrics.md
      - reference/alerts.md
      - reference/findings.md
      - reference/json.md
      - system-calls.md
      - limits.md
      - backup-rules.md
      - restore-rules.md
      - history-rules.md
      - reference/proxmox-files.md
      - reference/faults.md
      - reference/invariants.md
      - reference/lab-api.md
      - reference/lab-file.md
  - Develop:
      - CONTRIBUTING.md
      - design.md
      - formats.md
      - licences.md
  - CHANGELOG.md
