apiVersion: v2
name: macula
description: A peer-to-peer mesh for service discovery, publish/subscribe, RPC and coordination
type: application
version: 0.5.0
appVersion: "0.5.0"
