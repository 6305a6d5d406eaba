{{/* Templates that describe hubs or gateways take (list $ ROLE). */}}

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

{{/*
The settings of a role, as YAML: its configuration, the tables that need the pod's certificate, and the
Secrets to mount. Gateways behind hubs get no credentials for etcd.
*/}}
{{- define "meridian.settings" }}
{{- $root := first . }}
{{- $values := $root.Values }}
{{- $isHub := eq (last .) "hub" }}
{{- $any := ternary "[::]" "0.0.0.0" $values.ipv6 }}
{{- $dir := "/etc/meridian-secrets" }}
{{- $secrets := list }}
{{- $hubs := $values.hubAddresses }}
{{- range $values.sites }}
{{- $hubs = concat $hubs . }}
{{- end }}
{{- if not $hubs }}
{{- range until (int $values.hub.replicas) }}
{{- $hubs = append $hubs (printf "%s-hub-%d.%s.svc:7379" $root.Release.Name . $root.Release.Namespace) }}
{{- end }}
{{- end }}
config:
  node:
    region: {{ required "region is required" $values.region | quote }}
  log:
    format: json
  admin:
    listen: "{{ $any }}:19379"
    {{- with $values.admin.tokenSecret }}
    {{- $secrets = append $secrets . }}
    token_file: {{ $dir }}/{{ . }}/tokens
    {{- end }}
  {{- if or $isHub (not $hubs) }}
  home:
    {{- if not $values.etcd.endpoints }}
    {{- fail "etcd.endpoints is required, except in a region of gateways that has sites or hubAddresses" }}
    {{- end }}
    endpoints: {{ toJson $values.etcd.endpoints }}
    {{- with $values.etcd.user }}
    {{- $secrets = append $secrets (required "etcd.user needs etcd.passwordSecret" $values.etcd.passwordSecret) }}
    user: {{ quote . }}
    password_file: {{ $dir }}/{{ $values.etcd.passwordSecret }}/password
    {{- end }}
    {{- with $values.etcd.tlsSecret }}
    {{- $secrets = append $secrets . }}
    tls:
      ca: {{ $dir }}/{{ . }}/ca.crt
      cert: {{ $dir }}/{{ . }}/tls.crt
      key: {{ $dir }}/{{ . }}/tls.key
    {{- end }}
  {{- end }}
  {{- if $hubs }}
  link:
    ca: /etc/meridian-tls/ca.crt
    {{- with $values.certificates.crlSecret }}
    {{- $secrets = append $secrets . }}
    crl: {{ $dir }}/{{ . }}/ca.crl
    {{- end }}
    {{- if not $isHub }}
    hubs: {{ toJson $hubs }}
    listen: "{{ $any }}:7380"
    {{- end }}
  {{- end }}
  {{- if $isHub }}
  hub:
    listen: "{{ $any }}:7379"
  {{- with $values.sites }}
  {{- if ne (len (get . $values.region)) (int $values.hub.replicas) }}
  {{- fail (printf "sites.%s must list one address for each of hub.replicas" $values.region) }}
  {{- end }}
  move:
    first: {{ required "sites needs firstHome" $values.firstHome | quote }}
    state_dir: /var/lib/meridian/site
    listen: "{{ $any }}:7380"
    sites: {{ toJson . }}
  {{- end }}
  {{- else }}
  gateway:
    etcd:
      listen: "{{ $any }}:2379"
      {{- if $values.sites }}
      max_request_bytes: 1572864
      {{- else }}
      {{- $name := print $root.Release.Name "-gateway" }}
      peers:
        {{- range until (int $values.gateway.replicas) }}
        - {{ $name }}-{{ . }}=https://{{ $name }}-{{ . }}.{{ $name }}.{{ $root.Release.Namespace }}.svc:2379
        {{- end }}
      {{- end }}
      {{- with $values.gateway.clientCaSecret }}
      {{- $secrets = append $secrets . }}
      tls:
        client_ca: {{ $dir }}/{{ . }}/ca.crt
      {{- end }}
  {{- end }}
tlsTables:
  - ADMIN__TLS
  {{- if $hubs }}
  - LINK
  {{- end }}
  {{- if not $isHub }}
  - GATEWAY__ETCD__TLS
  {{- end }}
secrets: {{ concat $secrets (get $values (last .)).secrets | default list | uniq | toJson }}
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
