{{- define "meridian.witness" }}
{{- $follows := include "meridian.followsValues" (list . "witness") | fromYaml -}}
args: {{ toJson $follows.args }}
spec:
  serviceAccountName: {{ .Release.Name }}-witness
  automountServiceAccountToken: true
volumeMounts: [{{ toJson $follows.volumeMount }}]
volumes: [{{ toJson $follows.volume }}]
env:
  - name: MERIDIAN_TOKEN
    valueFrom: {secretKeyRef: {name: {{ include "meridian.joinSecret" . | quote }}, key: witness}}
{{- end }}

{{- if .Values.witness.enabled }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "meridian.metadata" (list $ "witness") | nindent 2 }}
spec:
  replicas: 1
  {{- include "meridian.statefulPods" (list $ "witness") | nindent 2 }}
{{- end }}
