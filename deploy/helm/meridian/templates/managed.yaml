{{- $managed := .Values.managed }}
{{- $policy := .Values.networkPolicy }}
{{- $image := printf "%s:%s" (required "image.repository is required" .Values.image.repository) (.Values.image.tag | default .Chart.AppVersion) }}
{{- $selector := include "meridian.selector" (list $ "managed") | fromYaml }}
{{- $security := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
{{- range .Values.managed.machines }}
{{- /* `init` on a lost volume would found another installation, so it ends with the first upgrade or with a token. */}}
{{- $joins := not .init }}
{{- if .init }}
{{- $joins = hasKey ((lookup "v1" "Secret" $.Release.Namespace $.Values.managed.tokenSecret).data | default dict) .name }}
{{- end }}
{{- $name := printf "%s-%s" $.Release.Name .name }}
{{- $metadata := include "meridian.metadata" (list $ "managed" $name) }}
{{- $labels := merge (dict "meridian/machine" .name) $selector }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- $metadata | nindent 2 }}
spec:
  serviceName: {{ $name }}
  selector:
    matchLabels: {{ toJson $labels }}
  template:
    metadata:
      labels: {{ toJson $labels }}
    spec:
      {{- mergeOverwrite (include "meridian.podDefaults" (list $ "managed") | fromYaml) $managed.podSpec | toYaml | nindent 6 }}
      {{- if or $joins $.Release.IsInstall }}
      initContainers:
        - name: setup
          image: {{ $image }}
          {{- $options := list "--name" .name "--address" (required "each of managed.machines needs an address" .address) }}
          {{- if not $joins }}
          args: {{ concat (list "init" "--region" (required "region is required" $.Values.region)) $options | toJson }}
          {{- else }}
          args: {{ prepend $options "join" | toJson }}
          env:
            - name: MERIDIAN_TOKEN
              valueFrom: {secretKeyRef: {name: {{ quote $.Values.managed.tokenSecret }}, key: {{ quote .name }}}}
          {{- end }}
          securityContext: {{ toJson $security }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/meridian}
      {{- end }}
      containers:
        - name: meridian
          image: {{ $image }}
          env:
            - {name: MERIDIAN__LOG__FORMAT, value: json}
          resources: {{ toJson $managed.resources }}
          securityContext: {{ toJson $security }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/meridian}
            - {name: run, mountPath: /run/meridian}
            - {name: tmp, mountPath: /var/tmp}
      volumes:
        - {name: run, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: {{ $managed.storage.size }}}
        {{- with $managed.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- $metadata | nindent 2 }}
  annotations: {{ merge (dict) (.annotations | default dict) $managed.service.annotations | toJson }}
spec:
  type: {{ $managed.service.type }}
  publishNotReadyAddresses: true
  selector: {{ toJson $labels }}
  ports:
    - {name: hub, port: 7379, protocol: UDP}
    - {name: relay, port: 7380, protocol: UDP}
    {{- range list 2379 7379 7381 7382 }}
    - {name: tcp-{{ . }}, port: {{ . }}}
    {{- end }}
{{- end }}
{{- if and .Values.managed.machines $policy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "meridian.metadata" (list $ "managed" (printf "%s-managed" .Release.Name)) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{ toJson $selector }}
  policyTypes: [Ingress]
  ingress:
    - from: {{ append $policy.regions (dict "podSelector" (dict "matchLabels" $selector)) | toJson }}
      ports: [{port: 7379, endPort: 7380, protocol: UDP}, {port: 7379, endPort: 7382}]
    {{- with $policy.clients }}
    - from: {{ toJson . }}
      ports: [{port: 2379}]
    {{- end }}
{{- end }}
