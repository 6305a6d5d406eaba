{{- /* Pods get only the Secrets that the values name. A witness gets none, and gateways only the copies that they renew. */}}
{{- $values := include "meridian.podValues" . | fromYaml }}
{{- $events := dict "apiGroups" (list "") "resources" (list "events") "verbs" (list "create") }}
{{- $balancer := dict "apiGroups" (list "") "resources" (list "services") "resourceNames" (list $values.balancer) "verbs" (list "get") }}

{{- /* Gives the pods of a component their rules in one namespace. Takes (list $ COMPONENT NAMESPACE RULES). */}}
{{- define "meridian.role" }}
{{- $root := first . }}
{{- $metadata := set (include "meridian.metadata" (list $root (print (index . 1) "-" $root.Release.Namespace)) | fromYaml) "namespace" (index . 2) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ toJson $metadata }}
rules: {{ toJson (last .) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ toJson $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $metadata.name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $root.Release.Name }}-{{ index . 1 }}, namespace: {{ quote $root.Release.Namespace }}}
{{- end }}

{{- if .Values.witness.enabled }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "meridian.metadata" (list $ "witness") | nindent 2 }}
{{- include "meridian.role" (list $ "witness" .Release.Namespace (list $events $balancer)) }}
{{- end }}

{{- if include "meridian.renewsCopies" . }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "meridian.metadata" (list $ "gateways") | nindent 2 }}
{{- $rules := dict .Release.Namespace (list $events) }}
{{- range $values.clients }}
{{- $rule := dict "apiGroups" (list "") "resources" (list "secrets") "resourceNames" (list .secret) "verbs" (list "get" "update") }}
{{- $_ := set $rules .namespace (append (get $rules .namespace | default list) $rule) }}
{{- end }}
{{- range $namespace, $list := $rules }}
{{- include "meridian.role" (list $ "gateways" $namespace $list) }}
{{- end }}
{{- end }}

{{- if int .Values.site.replicas }}
{{- $secrets := dict .Release.Namespace (append (keys $values.tokens) (print .Release.Name "-state")) }}
{{- range $values.clients }}
{{- $others := get $secrets .namespace | default list }}
{{- if has .secret $others }}
{{- fail (printf "clients.%s.secret: %s has another use. Choose another name" .name .secret) }}
{{- end }}
{{- $_ := set $secrets .namespace (append $others .secret) }}
{{- end }}
---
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
  - {{ toJson $events }}
  - {{ toJson $balancer }}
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
