{{- if or (int .Values.site.replicas) .Values.witness.enabled (include "meridian.renewsCopies" .) }}
# Settings can be secret.
apiVersion: v1
kind: Secret
metadata:
  {{- include "meridian.metadata" (list $ "values") | nindent 2 }}
data:
  values.json: {{ include "meridian.podValues" . | fromYaml | toJson | b64enc }}
{{- end }}
