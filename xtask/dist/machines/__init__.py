"""Follows the manual on Debian machines that run the package under systemd. See `cargo xtask machines`.

Each machine is a systemd-nspawn container. They share a network that has no link to the host's.
"""
