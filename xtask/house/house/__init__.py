"""Soak test that simulates a smart home while its nodes are killed in turn. See `python -m house --help`

__main__ ──► house ──► node       three nodes with gateways, killed in turn
               ├─────► device     an MQTT client that fails over to another gateway
               ├─────► browser    a JavaScript client that uses a WebSocket
               └─────► ledger     compares acknowledged and received messages
"""
