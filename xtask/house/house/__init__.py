"""Soak test that simulates a smart home while its nodes, disks and network fail. See `cargo xtask house --help`

__main__ ──► house ──► faults ──► node       a process with a gateway
               │         ├──────► disk       a node's small file system
               │         └──────► site       a public host, or a host behind a NAT router
               ├─────► device ──► mqtt       an MQTT client that fails over to another gateway
               ├─────► browser               a JavaScript client that uses a WebSocket
               ├─────► status                compares the devices' retained statuses with the truth
               └─────► ledger ──► moves      compares acknowledged and received messages; the only exception
"""
