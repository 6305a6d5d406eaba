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
