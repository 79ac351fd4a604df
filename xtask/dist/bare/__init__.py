"""Installs a release on a fresh Debian, with the very commands of docs/INSTALL.md, and starts a mesh there.

```text
  roots ──► system ─┬► installs    Debian package, archive, pip, npm, npx: two nodes in under a minute
                    └► upgrade     data of the first release; the package upgraded, removed, purged
  image                            two containers, and SIGTERM at many moments
```
"""
