# Gives the pods their DNS names, which must differ between regions, and lists them for Prometheus.
apiVersion: v1
kind: Service
metadata:
  {{- include "meridian.metadata" (list $ .Values.region) | nindent 2 }}
    meridian/metrics: "true"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "meridian.selector" (list $) | nindent 4 }}
  ports:
    - {name: metrics, port: 19380}
{{- if or (int .Values.site.replicas) (int .Values.gateways.replicas) }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "meridian.metadata" (list $ "") | nindent 2 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "meridian.selector" (list $) | nindent 4 }}
    meridian/serves-clients: "true"
  ports:
    {{- include "meridian.clientPorts" . | trim | nindent 4 }}
{{- end }}
{{- if or (int .Values.site.replicas) .Values.witness.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "meridian.metadata" (list $ "balancer") | nindent 2 }}
  annotations: {{ toJson .Values.balancer.annotations }}
spec:
  type: {{ .Values.balancer.type }}
  {{- with .Values.balancer.spec }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  # A pod needs the other regions in order to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "meridian.selector" (list $ (ternary "witness" "site" .Values.witness.enabled)) | nindent 4 }}
  ports:
    - {name: tcp-regions, port: 7379}
{{- end }}
