{{- define "meridian.witness" -}}
args: [run, {{ include "meridian.options" (dict "name" "$(POD)" "address" .Values.address "hub" (join "," .Values.join)) }}]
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
