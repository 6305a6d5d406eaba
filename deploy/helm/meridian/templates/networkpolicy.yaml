{{- $policy := .Values.networkPolicy }}
{{- if and $policy.enabled (int .Values.gateway.replicas) }}
{{- $release := dict "podSelector" (dict "matchLabels" (include "meridian.selector" (list $) | fromYaml)) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "meridian.metadata" (list $ "gateway" (printf "%s-gateway" $.Release.Name)) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "meridian.selector" (list $ "gateway") | nindent 6 }}
  policyTypes: [Ingress{{ if $policy.egress }}, Egress{{ end }}]
  ingress:
    - from: [{{ toJson $release }}]
      ports: [{port: 7380, protocol: UDP}, {port: 7380}]
    {{- with $policy.admin }}
    - from: {{ toJson . }}
      ports: [{port: 19379}]
    {{- end }}
    {{- if $policy.clients }}
    - from: {{ toJson $policy.clients }}
      ports:
        - {port: 2379}
        {{- range $.Values.gateway.extraPorts }}
        - {port: {{ .targetPort | default .port }}, protocol: {{ .protocol | default "TCP" }}}
        {{- end }}
    {{- end }}
  {{- with $policy.egress }}
  egress: {{ append . (dict "to" (list $release)) | toJson }}
  {{- end }}
{{- end }}
