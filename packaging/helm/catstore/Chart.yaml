apiVersion: v2
name: catstore
description: A distributed key-value store that speaks HTTP and the Redis protocol
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.25.0-0"
