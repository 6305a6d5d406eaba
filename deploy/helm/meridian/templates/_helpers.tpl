{{/* Templates that describe pods take (list $ ROLE). */}}

{{- define "meridian.selector" -}}
app.kubernetes.io/name: meridian
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
{{- range rest . }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{/* Takes (list $ ROLE NAME). */}}
{{- define "meridian.metadata" -}}
{{- $root := first . -}}
name: {{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "meridian.selector" (initial .) | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
{{- end }}

{{/* Takes (list PREFIX TABLE). Helm's toToml would write integers as floating-point numbers. */}}
{{- define "meridian.toml" }}
{{- $prefix := first . }}
{{- range $key, $value := last . }}
{{- $path := print $prefix (ternary (quote $key) $key (contains "." $key)) }}
{{- if and (kindIs "map" $value) $value }}
{{- include "meridian.toml" (list (print $path ".") $value) }}
{{- else }}
{{ $path }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The configuration of direct gateways, as YAML. Takes $. */}}
{{- define "meridian.direct" }}
{{- $dir := "/etc/meridian-secrets" }}
{{- $name := print .Release.Name "-gateway" }}
node:
  region: {{ required "region is required" .Values.region | quote }}
home:
  endpoints: {{ toJson .Values.etcd.endpoints }}
  {{- with .Values.etcd.user }}
  user: {{ quote . }}
  password_file: {{ $dir }}/{{ required "etcd.user needs etcd.passwordSecret" $.Values.etcd.passwordSecret }}/password
  {{- end }}
  {{- with .Values.etcd.tlsSecret }}
  tls:
    ca: {{ $dir }}/{{ . }}/ca.crt
    cert: {{ $dir }}/{{ . }}/tls.crt
    key: {{ $dir }}/{{ . }}/tls.key
  {{- end }}
log:
  format: json
gateway:
  etcd:
    listen: "{{ ternary "[::]" "0.0.0.0" .Values.ipv6 }}:2379"
    peers:
      {{- range until (int .Values.gateway.replicas) }}
      - {{ $name }}-{{ . }}=https://{{ $name }}-{{ . }}.{{ $name }}.{{ $.Release.Namespace }}.svc:2379
      {{- end }}
    tls:
      cert: {{ $dir }}/{{ $name }}-tls/tls.crt
      key: {{ $dir }}/{{ $name }}-tls/tls.key
      {{- with .Values.gateway.clientCaSecret }}
      client_ca: {{ $dir }}/{{ . }}/ca.crt
      {{- end }}
{{- end }}

{{/* The fields of a pod that podSpec can override. */}}
{{- define "meridian.podDefaults" -}}
automountServiceAccountToken: false
enableServiceLinks: false
terminationGracePeriodSeconds: 60
imagePullSecrets: {{ toJson (first .).Values.image.pullSecrets }}
securityContext:
  runAsNonRoot: true
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      {{- range $key := list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
      - weight: 100
        podAffinityTerm:
          topologyKey: {{ $key }}
          labelSelector:
            matchLabels:
              {{- include "meridian.selector" $ | nindent 14 }}
      {{- end }}
{{- end }}
