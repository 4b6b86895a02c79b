apiVersion: v2
name: peerd
description: A peer-to-peer cache for container images, files and models.
type: application
version: 0.9.0
# peerd's own version (app/__init__.py).
appVersion: 0.9.0
kubeVersion: ">=1.25.0-0"
keywords: [containerd, images, mirror, overlaybd, p2p]
