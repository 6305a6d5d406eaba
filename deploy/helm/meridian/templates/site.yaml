{{- define "meridian.site" }}
{{- $values := include "meridian.podValues" . | fromYaml }}
{{- $follows := include "meridian.followsValues" (list . "site") | fromYaml -}}
args: {{ toJson $follows.args }}
annotations:
  # The other values apply without a restart.
  meridian/addresses: {{ pick $values "hosts" "machineOptions" | toJson | sha256sum | quote }}
spec:
  serviceAccountName: {{ .Release.Name }}
  automountServiceAccountToken: true
  # A deleted pod keeps running while its site's majority depends on it. This is 30 days.
  terminationGracePeriodSeconds: 2592000
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              {{- include "meridian.selector" (list . "site") | nindent 14 }}
# Without these, the node would keep the endpoints and the copies of the files from its first start.
env:
  {{- with .Values.site.etcd }}
  {{- range $key, $value := dict "ENDPOINTS" (join "," .endpoints) "TLS__CA" .ca "TLS__CERT" .cert "TLS__KEY" .key }}
  {{- with $value }}
  - {name: MERIDIAN__HOME__{{ $key }}, value: {{ quote . }}}
  {{- end }}
  {{- end }}
  {{- end }}
volumeMounts:
  - {{ toJson $follows.volumeMount }}
  {{- range $index, $name := .Values.site.secrets }}
  - {name: secret-{{ $index }}, mountPath: /secrets/{{ $name }}, readOnly: true}
  {{- end }}
volumes:
  - {{ toJson $follows.volume }}
  {{- range $index, $name := .Values.site.secrets }}
  - {name: secret-{{ $index }}, secret: {secretName: {{ quote $name }}, defaultMode: 0440}}
  {{- end }}
{{- end }}

{{- if int .Values.site.replicas }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "meridian.metadata" (list $ "") | nindent 2 }}
spec:
  replicas: {{ .Values.site.replicas }}
  {{- include "meridian.statefulPods" (list $ "site") | nindent 2 }}
---
{{ include "meridian.disruptionBudget" (list $ "site") }}
{{- end }}
