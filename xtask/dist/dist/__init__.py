"""Packs what people install, from programs that are built already.

```text
  programs, libc, licences ──► release ─┬► archive        for anywhere
                                        ├► debian         with a service, a user, man pages
                                        ├► image, chart   for containers
                                        └► wheel, npm     `pip install`, `npx`
```

The same commit and programs make the same bytes.
"""
