"""Installs a release on a fresh Debian using the exact commands in docs/how-to/install.md, then starts a mesh.

```text
  roots ──► system ─┬► installs    Debian package, archive, pip, npm, npx: two nodes in under a minute
                    └► upgrade     migrates data from the first release, then upgrades, removes and purges
  image                            two containers, and SIGTERM at various points during startup
```
"""
