{{- /* The rules that involve several values. */}}
{{- with .Values }}
{{- $hasSite := int .site.replicas }}
{{- $archive := (.settings).archive }}
{{- if and $hasSite .witness.enabled }}
{{- fail "witness.enabled: a region has a site or a witness. Set site.replicas to 0" }}
{{- end }}
{{- if not (or $hasSite .join) }}
{{- fail "join: a region without a site needs the address of one" }}
{{- end }}
{{- if and (not $hasSite) (or .invite .restore .ownsSettings .service.hosts) }}
{{- fail "invite, restore, ownsSettings and service.hosts need a site. Use the values of the release that invites this one" }}
{{- end }}
{{- if and (include "meridian.renewsCopies" $) (not (int .gateways.replicas)) }}
{{- fail "clients: a region without a site needs gateways to renew their certificates" }}
{{- end }}
{{- if and (or $hasSite .witness.enabled) (or .join .invite) (not .address) (ne .balancer.type "LoadBalancer") }}
{{- fail (printf "address: other regions need it, and only a LoadBalancer has its own. Set it to a HOST:PORT that leads to the Service %s-balancer" $.Release.Name) }}
{{- end }}
{{- range $name, $invited := .invite }}
{{- if eq $name $.Values.region }}
{{- fail (printf "invite.%s: a site admits its own pods. Remove this entry" $name) }}
{{- end }}
{{- if and (kindIs "map" $invited) (eq (empty $invited.site) (empty (or $invited.witness $invited.gateways))) }}
{{- fail (printf "invite.%s: set either site, or one or both of witness and gateways" $name) }}
{{- end }}
{{- end }}
{{- if and ($archive).url (not $archive.key_file) }}
{{- fail "settings.archive.key_file is missing, and a key that the pods create would be lost with them. Name a file from site.secrets" }}
{{- end }}
{{- if and .restore (or .join (not ($archive).url)) }}
{{- fail "restore: it needs settings.archive.url, and a release without `join`" }}
{{- end }}
{{- range $settings := append (values ((.settings).regions | default dict)) .settings }}
{{- if kindIs "map" ((($settings).gateway).consul).acl }}
{{- fail "settings: gateway.consul.acl has been renamed. Move its keys to gateway.acl. If Helm reuses values, also set settings.gateway.consul.acl to null" }}
{{- end }}
{{- end }}
{{- /* Kubernetes would refuse these pods only after Helm has changed other objects. */}}
{{- range $name, $isUsed := dict "site" $hasSite "witness" .witness.enabled "gateways" (int .gateways.replicas) }}
{{- $resources := (get $.Values $name).resources }}
{{- $request := (($resources).requests).memory }}
{{- $limit := (($resources).limits).memory }}
{{- $limitBytes := include "meridian.bytes" $limit | int64 }}
{{- if and $isUsed $limitBytes (gt (include "meridian.bytes" $request | int64) $limitBytes) }}
{{- fail (printf "%s.resources.limits.memory: %v is less than the request of %v. Set the limit to at least the request" $name $limit $request) }}
{{- end }}
{{- end }}
{{- if and (int .gateways.maxReplicas) (not (int .gateways.replicas)) }}
{{- fail "gateways.maxReplicas: an autoscaler needs gateways.replicas of at least 1" }}
{{- end }}
{{- end }}
