apiVersion: v2
name: meridian
description: One region of Meridian, a multi-region gateway and mirror for etcd
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"
