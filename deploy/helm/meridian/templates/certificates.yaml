{{- if .Values.certificates.issuerRef }}
{{- range $role := list "hub" "gateway" }}
{{- $name := printf "%s-%s" $.Release.Name $role }}
{{- range until (int (get $.Values $role).replicas) }}
{{- $pod := printf "%s-%d" $name . }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "meridian.metadata" (list $ $role $pod) | nindent 2 }}
spec:
  secretName: {{ $pod }}-tls
  issuerRef: {{ toJson $.Values.certificates.issuerRef }}
  commonName: {{ $pod }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  uris:
    - meridian://{{ $.Values.region }}/{{ $pod }}
  dnsNames:
    - node.meridian.internal
    - localhost
    - {{ $pod }}.{{ $name }}.{{ $.Release.Namespace }}.svc
    {{- if eq $role "hub" }}
    - hub.meridian.internal
    {{- else }}
    - {{ $.Release.Name }}
    - {{ $.Release.Name }}.{{ $.Release.Namespace }}.svc
    - {{ $.Release.Name }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
    {{- range $.Values.certificates.dnsNames }}
    - {{ quote . }}
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
