apiVersion: v2
name: holdfast
description: The nodes of a Holdfast cluster with TLS and tokens, and the workers of its apps.
type: application
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">=1.27.0-0"
