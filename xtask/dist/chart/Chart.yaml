apiVersion: v2
name: macula
description: A mesh in which applications find each other, publish and subscribe, call each other and coordinate
type: application
version: 0.2.0
appVersion: "0.2.0"
