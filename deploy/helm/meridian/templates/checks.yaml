{{- with .Values.gateway }}
{{- if and (int .replicas) (eq (empty .tokenSecret) (empty $.Values.etcd.endpoints)) }}
{{- fail "gateways need either gateway.tokenSecret or etcd.endpoints. For none, set gateway.replicas to 0" }}
{{- end }}
{{- if and .tokenSecret (or .config .clientCaSecret $.Values.ipv6) }}
{{- fail "gateway.config, gateway.clientCaSecret and ipv6 are for direct gateways. In an installation, use `meridian config set`" }}
{{- end }}
{{- end }}
