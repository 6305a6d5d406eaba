{{- if and .Values.certificates.issuerRef .Values.etcd.endpoints }}
{{- $name := print .Release.Name "-gateway" }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "meridian.metadata" (list $ "gateway" $name) | nindent 2 }}
spec:
  secretName: {{ $name }}-tls
  issuerRef: {{ toJson .Values.certificates.issuerRef }}
  commonName: {{ .Release.Name }}
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  usages: [digital signature, server auth]
  dnsNames:
    - localhost
    - "*.{{ $name }}.{{ .Release.Namespace }}.svc"
    - {{ .Release.Name }}
    - {{ .Release.Name }}.{{ .Release.Namespace }}.svc
    - {{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
    {{- range .Values.certificates.dnsNames }}
    - {{ quote . }}
    {{- end }}
{{- end }}
