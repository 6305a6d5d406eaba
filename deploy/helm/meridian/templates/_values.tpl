{{/* What follows from the values. Each template takes $. */}}

{{- define "meridian.joinSecret" }}
{{- .Values.joinSecret | default (printf "%s-join-%s" .Release.Name .Values.region) }}
{{- end }}

{{/* "true", or empty. */}}
{{- define "meridian.ownsSettings" }}
{{- $owns := kindIs "bool" .Values.ownsSettings | ternary .Values.ownsSettings (empty .Values.join) }}
{{- if $owns }}true{{ end }}
{{- end }}

{{/*
"true" if the balancer gets the annotations for a private address, or else empty.
Unless the values decide, an existing balancer stays as it is, because the other regions would lose its address.
*/}}
{{- define "meridian.isInternal" }}
{{- $isInternal := .Values.balancer.internal }}
{{- if not (kindIs "bool" $isInternal) }}
{{- $isInternal = true }}
{{- $existing := lookup "v1" "Service" .Release.Namespace (print .Release.Name "-balancer") }}
{{- if eq (dig "spec" "type" "" $existing) "LoadBalancer" }}
{{- range $name, $_ := include "meridian.internalBalancer" . | fromYaml }}
{{- $isInternal = and $isInternal (hasKey ($existing.metadata.annotations | default dict) $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- if $isInternal }}true{{ end }}
{{- end }}

{{/* The bytes in a quantity such as 2Gi, or 0 if it has none or an unusual form. Takes the quantity. */}}
{{- define "meridian.bytes" }}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $text := toString . }}
{{- $unit := regexFind "[A-Za-z]*$" $text }}
{{- mulf (trimSuffix $unit $text | float64) (get $units $unit | default 0) | int64 }}
{{- end }}

{{/* The names of the clients' Service, as a JSON array. `meridian credentials` prints the first. */}}
{{- define "meridian.serviceNames" }}
{{- $name := printf "%s.%s" .Release.Name .Release.Namespace }}
{{- list (print $name ".svc") (print $name ".svc." .Values.clusterDomain) $name .Release.Name | toJson }}
{{- end }}

{{/* The key of the token for a site's gateways. With new hosts, their pods wait for the new token. */}}
{{- define "meridian.gatewayKey" -}}
gateway-{{ toJson .Values.service.hosts | sha256sum | trunc 8 }}
{{- end }}

{{/* The ports for this region's clients, as a YAML array. */}}
{{- define "meridian.clientPorts" }}
{{- $settings := .Values.settings | default dict | deepCopy }}
{{- $settings = mergeOverwrite $settings (get ($settings.regions | default dict) .Values.region | default dict) }}
{{- $consul := ($settings.gateway).consul }}
{{- $zookeeper := ($settings.gateway).zookeeper }}
{{- $addresses := dict "etcd" ":2379" "zookeeper" ($zookeeper).listen "zookeeper-http" ($zookeeper).http "nacos" (($settings.gateway).nacos).listen }}
{{- $_ := merge $addresses (dict "consul" ($consul).http "dns" ($consul).dns "dns-udp" ($consul).dns "dns-tls" (($consul).dns_tls).listen) }}
{{- range $name, $address := $addresses }}
{{- if $address }}
{{- if not (regexMatch "^:[0-9]+$" (toString $address)) }}
{{- fail (printf "settings: the address of %s is %v. Write \":PORT\", which stands for each pod's own address" $name $address) }}
{{- end }}
- {name: {{ $name }}, port: {{ trimPrefix ":" $address }}, protocol: {{ eq $name "dns-udp" | ternary "UDP" "TCP" }}}
{{- if eq $name "nacos" }}
- {name: nacos-grpc, port: {{ trimPrefix ":" $address | atoi | add 1000 }}, protocol: TCP}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* "true" if the gateways renew copies of clients' Secrets, or else empty. */}}
{{- define "meridian.renewsCopies" }}
{{- if and (not (int .Values.site.replicas)) (include "meridian.podValues" . | fromYaml).clients }}true{{ end }}
{{- end }}

{{/* The file that `meridian pod` follows, as YAML. app/cli/src/pod/values.rs describes it. */}}
{{- define "meridian.podValues" }}
{{- $release := .Release.Name }}
{{- $region := quote .Values.region }}
{{- $names := include "meridian.serviceNames" . | fromJsonArray }}
{{- $hosts := concat $names .Values.service.hosts | uniq | toJson }}
{{- $settings := .Values.settings | default dict }}
{{- $regions := $settings.regions | default dict -}}
region: {{ $region }}
domain: {{ $release }}-{{ .Values.region }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
hosts: {{ $hosts }}
address: {{ .Values.address | default "" | quote }}
balancer: {{ $release }}-balancer
machineOptions: [
  {{- $etcd := .Values.site.etcd }}
  {{- $options := dict "endpoints" (join "," $etcd.endpoints) "cacert" $etcd.ca "cert" $etcd.cert "key" $etcd.key }}
  {{- include "meridian.options" $options }}]
initOptions: [
  {{- $archive := $settings.archive | default dict }}
  {{- $options = dict "region" .Values.region "archive" $archive.url "archive-key-file" $archive.key_file "archive-ca" $archive.ca }}
  {{- include "meridian.options" (set $options "restore-from" (and .Values.restore $archive.url)) }}
  {{- range .Values.site.initOptions }}{{ quote . }}, {{ end }}]
joinOptions: [{{ include "meridian.options" (dict "hub" (join "," .Values.join)) }}]
joinSecret: "{{ if .Values.join }}{{ include "meridian.joinSecret" . }}{{ end }}"
restore: {{ .Values.restore | default "" | quote }}
tokens:
  {{ $release }}-tokens:
    site: {role: site, region: {{ $region }}, hosts: []}
    {{ include "meridian.gatewayKey" . }}: {role: gateway, region: {{ $region }}, hosts: {{ $hosts }}}
  {{- range $name, $invited := .Values.invite }}
  {{- with $invited }}
  {{ $release }}-join-{{ $name }}:
    {{- if .site }}
    site: {role: site, region: {{ quote $name }}, hosts: []}
    {{- end }}
    {{- with .witness }}
    {{- $pod := printf "%s-witness-0.%s-%s.%s.svc.%s" $release $release $name $.Release.Namespace $.Values.clusterDomain }}
    witness: {role: witness, region: {{ quote $name }}, hosts: {{ kindIs "string" . | ternary (list $pod .) (list $pod) | uniq | toJson }}}
    {{- end }}
    {{- if .gateways }}
    gateway: {role: gateway, region: {{ quote $name }}, hosts: {{ .hosts | default $names | toJson }}}
    {{- end }}
  {{- end }}
  {{- end }}
clients: [
  {{- range $name, $client := .Values.clients }}
  {{- if kindIs "map" $client }}
  {{- $defaults := dict "secret" (print $release "-client-" $name) "namespace" $.Release.Namespace "days" 90 "keepKey" false }}
  {{- mergeOverwrite $defaults $client (dict "name" $name) | toJson }},
  {{- end }}
  {{- end }}]
regionsWithSettings: [{{ range $name, $own := $regions }}{{ if $own }}{{ quote $name }}, {{ end }}{{ end }}]
settings:
  {{- if include "meridian.ownsSettings" . }}
  "": {{ omit $settings "regions" | toJson }}
  {{- end }}
  {{ $region }}: {{ empty (int .Values.site.replicas) | ternary dict (get $regions .Values.region | default dict) | toJson }}
  {{- /* Only a site may change settings. */}}
  {{- range $name, $invited := .Values.invite }}
  {{- if and $invited (not $invited.site) }}
  {{ quote $name }}: {{ get $regions $name | default dict | toJson }}
  {{- end }}
  {{- end }}
{{- end }}

{{/* Takes options by their names, and writes those that have a value as entries of a YAML array. */}}
{{- define "meridian.options" }}
{{- range $name, $value := . }}
{{- with $value }}{{ printf "--%s=%s" $name . | quote }}, {{ end }}
{{- end }}
{{- end }}
