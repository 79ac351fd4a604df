"""Builds the release packages from prebuilt binaries.

```text
  programs, libc, licences ──► release ─┬► archive        for any distribution
                                        ├► debian         with a service, a user, man pages
                                        ├► image, chart   for containers
                                        └► wheel, npm     `pip install`, `npx`
```

The output is reproducible for a given commit and set of binaries.
"""
