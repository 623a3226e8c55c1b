apiVersion: v2
name: kvorum
description: Clustered, replicated, Redis-compatible key-value store
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.27.0-0"
