{{- define "meridian.site" }}
{{- $values := include "meridian.siteValues" . | fromYaml -}}
args: [pod, --name=$(POD), --uid=$(POD_UID), --values=/etc/meridian-values/values.json]
annotations:
  # The other values apply without a restart.
  meridian/addresses: {{ pick $values "hosts" "machineOptions" | toJson | sha256sum | quote }}
spec:
  serviceAccountName: {{ .Release.Name }}
  automountServiceAccountToken: true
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
  - {name: values, mountPath: /etc/meridian-values, readOnly: true}
  {{- range $index, $name := .Values.site.secrets }}
  - {name: secret-{{ $index }}, mountPath: /secrets/{{ $name }}, readOnly: true}
  {{- end }}
volumes:
  - {name: values, secret: {secretName: {{ .Release.Name }}-values, defaultMode: 0440}}
  {{- range $index, $name := .Values.site.secrets }}
  - {name: secret-{{ $index }}, secret: {secretName: {{ quote $name }}, defaultMode: 0440}}
  {{- end }}
{{- end }}

{{- if int .Values.site.replicas }}
# Settings can be secret.
apiVersion: v1
kind: Secret
metadata:
  {{- include "meridian.metadata" (list $ "values") | nindent 2 }}
data:
  values.json: {{ include "meridian.siteValues" . | fromYaml | toJson | b64enc }}
---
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
