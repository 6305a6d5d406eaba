{{- with .Values.monitoring }}
{{- $metadata := merge (include "meridian.metadata" (list $ "") | fromYaml) (dict "labels" .labels) }}
{{- if .serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{ toJson $metadata }}
spec:
  # The rules expect "meridian" in the name of the job.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "meridian.selector" (list $) | nindent 6 }}
      meridian/metrics: "true"
  endpoints:
    - port: metrics
      interval: 15s
      honorLabels: true
      # etcd's rules expect one job for each cluster.
      metricRelabelings:
        - {sourceLabels: [etcd_cluster], regex: (.+), targetLabel: job, replacement: etcd-$1}
{{- end }}
{{- if .rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{ toJson $metadata }}
spec:
  {{- $base := and .docsUrl (print (trimSuffix "/" .docsUrl) "/") }}
  {{- $.Files.Get "files/alerts.yml" | replace "runbook_url: " (print "runbook_url: " $base) | nindent 2 }}
{{- end }}
{{- if .dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "meridian.metadata" (list $ "dashboard") | nindent 2 }}
    grafana_dashboard: "1"
data:
  meridian.json: {{ $.Files.Get "files/dashboard.json" | toJson }}
{{- end }}
{{- end }}
