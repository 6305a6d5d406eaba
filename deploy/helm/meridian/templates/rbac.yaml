{{- /* A site's pods get only the Secrets that the values name. Gateways and witnesses have no access. */}}
{{- if int .Values.site.replicas }}
{{- $values := include "meridian.siteValues" . | fromYaml }}
{{- $secrets := dict .Release.Namespace (append (keys $values.tokens) (print .Release.Name "-state")) }}
{{- range $values.clients }}
{{- $others := get $secrets .namespace | default list }}
{{- if has .secret $others }}
{{- fail (printf "clients.%s.secret: %s has another use. Choose another name" .name .secret) }}
{{- end }}
{{- $_ := set $secrets .namespace (append $others .secret) }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "meridian.metadata" (list $ "") | nindent 2 }}
  annotations: {{ toJson .Values.site.serviceAccountAnnotations }}
{{- range $namespace, $names := $secrets }}
{{- $metadata := set (include "meridian.metadata" (list $ $.Release.Namespace) | fromYaml) "namespace" $namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ toJson $metadata }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: {{ sortAlpha $names | toJson }}, verbs: [get, update]}
  {{- if eq $namespace $.Release.Namespace }}
  - {apiGroups: [""], resources: [secrets], resourceNames: {{ sortAlpha $names | toJson }}, verbs: [create, patch]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [{{ $.Release.Name }}], verbs: [get]}
  {{- with $values.joinSecret }}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ quote . }}], verbs: [get]}
  {{- end }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ toJson $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $metadata.name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $.Release.Name }}, namespace: {{ quote $.Release.Namespace }}}
{{- /* Whoever creates a Secret chooses its type, and can so get the token of any ServiceAccount in that namespace. */}}
{{- if ne $namespace $.Release.Namespace }}
{{- range $names }}
---
apiVersion: v1
kind: Secret
type: Opaque
metadata: {{ merge (dict "name" . "annotations" (dict "helm.sh/resource-policy" "keep")) $metadata | toJson }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
