{{- with .Values.gateway }}
{{- if int .replicas }}
apiVersion: v1
kind: Service
metadata:
  {{- include "meridian.metadata" (list $ "gateway" $.Release.Name) | nindent 2 }}
  annotations: {{ toJson .service.annotations }}
spec:
  type: {{ .service.type }}
  publishNotReadyAddresses: {{ .service.publishNotReadyAddresses }}
  selector:
    {{- include "meridian.selector" (list $ "gateway") | nindent 4 }}
  ports:
    - {name: etcd, port: 2379}
    {{- range .extraPorts }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
{{- end }}
{{- $service := .Values.hub.service }}
{{- range until (int .Values.hub.replicas) }}
{{- $pod := printf "%s-hub-%d" $.Release.Name . }}
{{- $annotations := deepCopy $service.annotations }}
{{- if lt . (len $service.annotationsPerHub) }}
{{- $annotations = mergeOverwrite $annotations (index $service.annotationsPerHub .) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "meridian.metadata" (list $ "hub" $pod) | nindent 2 }}
  annotations: {{ toJson $annotations }}
spec:
  type: {{ $service.type }}
  # Hubs must reach each other to become ready, and during a failover.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - {name: hub, port: 7379, protocol: UDP}
{{- end }}
