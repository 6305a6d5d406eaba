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
    # A service mesh passes only the ports that a Service lists. The prefix keeps it from looking into the connections.
    - {name: tcp-hub, port: 7379}
    - {name: tcp-relay, port: 7380}
    - {name: tcp-etcd, port: 7381}
    - {name: tcp-etcd-peer, port: 7382}
    - {name: tcp-arbiter, port: 7383}
    - {name: tcp-arbiter-peer, port: 7384}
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
  {{- $internal := dict }}
  {{- if and (eq .Values.balancer.type "LoadBalancer") (include "meridian.isInternal" .) }}
  {{- $internal = include "meridian.internalBalancer" . | fromYaml }}
  {{- end }}
  annotations: {{ mergeOverwrite $internal (.Values.balancer.annotations | default dict) | toJson }}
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
    - name: tcp-regions
      port: 7379
      {{- with .Values.balancer.nodePort }}
      nodePort: {{ int . }}
      {{- end }}
{{- end }}
