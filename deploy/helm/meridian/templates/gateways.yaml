{{- define "meridian.gateways" }}
{{- $follows := include "meridian.followsValues" (list . "gateways") | fromYaml }}
{{- $renewsCopies := include "meridian.renewsCopies" . }}
{{- if $renewsCopies }}
args: {{ toJson $follows.args }}
spec:
  serviceAccountName: {{ .Release.Name }}-gateways
  automountServiceAccountToken: true
volumeMounts: [{{ toJson $follows.volumeMount }}]
{{- else }}
args: [run, {{ include "meridian.options" (dict "name" "$(POD)" "address" "$(POD_IP)" "hub" (join "," .Values.join)) }}]
{{- end }}
env:
  - name: MERIDIAN_TOKEN
    {{- if int .Values.site.replicas }}
    valueFrom: {secretKeyRef: {name: {{ .Release.Name }}-tokens, key: {{ include "meridian.gatewayKey" . }}}}
    {{- else }}
    valueFrom: {secretKeyRef: {name: {{ include "meridian.joinSecret" . | quote }}, key: gateway}}
    {{- end }}
volumes:
  - {name: data, emptyDir: {}}
  {{- if $renewsCopies }}
  - {{ toJson $follows.volume }}
  {{- end }}
{{- end }}

{{- with .Values.gateways }}
{{- if int .replicas }}
{{- $isAutoscaled := gt (int .maxReplicas) (int .replicas) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "meridian.metadata" (list $ "gateways") | nindent 2 }}
spec:
  {{- if not $isAutoscaled }}
  replicas: {{ .replicas }}
  {{- end }}
  # A new pod cannot start without the home, so an old one stays until then.
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  {{- include "meridian.pods" (list $ "gateways") | nindent 2 }}
---
{{ include "meridian.disruptionBudget" (list $ "gateways") }}
{{- if $isAutoscaled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- include "meridian.metadata" (list $ "gateways") | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $.Release.Name }}-gateways}
  minReplicas: {{ .replicas }}
  maxReplicas: {{ .maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: {{ .cpuPercent }}}
{{- end }}
{{- end }}
{{- end }}
