"""Soak test that simulates a smart home while its nodes, disks and network fail. See `python -m house --help`

__main__ ──► house ──► faults ──► node       a process with a gateway
               │         ├──────► disk       a node's small file system
               │         └──────► network    a public host, and hosts behind NAT routers; see also namespaces
               ├─────► device ──► mqtt       an MQTT client that fails over to another gateway
               ├─────► browser               a JavaScript client that uses a WebSocket
               ├─────► status                compares the devices' retained statuses with the truth
               └─────► ledger ──► moves      compares acknowledged and received messages; the only exception
"""
