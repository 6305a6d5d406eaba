{{- $policy := .Values.networkPolicy }}
{{- range $role := list "hub" "gateway" }}
{{- if and $policy.enabled (int (get $.Values $role).replicas) }}
{{- $release := dict "podSelector" (dict "matchLabels" (include "meridian.selector" (list $) | fromYaml)) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "meridian.metadata" (list $ $role (printf "%s-%s" $.Release.Name $role)) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "meridian.selector" (list $ $role) | nindent 6 }}
  policyTypes: [Ingress{{ if $policy.egress }}, Egress{{ end }}]
  ingress:
    - from: [{{ toJson $release }}]
      ports: [{port: 7379, protocol: UDP}, {port: 7380, protocol: UDP}]
    {{- with $policy.admin }}
    - from: {{ toJson . }}
      ports: [{port: 19379}]
    {{- end }}
    {{- if and (eq $role "hub") $policy.regions }}
    - from: {{ toJson $policy.regions }}
      ports: [{port: 7379, protocol: UDP}]
    {{- end }}
    {{- if and (eq $role "gateway") $policy.clients }}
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
{{- end }}
