{{- with .Values.networkPolicy }}
{{- if .enabled }}
{{- $pods := include "meridian.selector" (list $) | fromYaml | toJson }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "meridian.metadata" (list $ "") | nindent 2 }}
spec:
  podSelector: {matchLabels: {{ $pods }}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {matchLabels: {{ $pods }}}
    {{- with .regions }}
    - from: {{ toJson . }}
      ports: [{port: 7379}]
    {{- end }}
    {{- with .metrics }}
    - from: {{ toJson . }}
      ports: [{port: 19380}]
    {{- end }}
    {{- with .clients }}
    - from: {{ toJson . }}
      ports:
        {{- range include "meridian.clientPorts" $ | fromYamlArray }}
        - {{ omit . "name" | toJson }}
        {{- end }}
    {{- end }}
{{- end }}
{{- end }}
