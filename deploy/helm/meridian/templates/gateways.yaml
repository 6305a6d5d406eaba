{{- with .Values.gateway }}
{{- if int .replicas }}
{{- $name := print $.Release.Name "-gateway" }}
{{- $host := printf "$(POD).%s.%s.svc" $name $.Release.Namespace }}
{{- $metadata := include "meridian.metadata" (list $ "gateway" $name) }}
{{- $selector := include "meridian.selector" (list $ "gateway") }}
{{- $image := printf "%s:%s" (required "image.repository is required" $.Values.image.repository) ($.Values.image.tag | default $.Chart.AppVersion) }}
{{- $security := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
{{- $secrets := append .secrets $.Values.admin.tokenSecret }}
{{- $identity := "/var/lib/meridian/node" }}
{{- $config := dict }}
{{- if not .tokenSecret }}
{{- $secrets = concat $secrets (list (print $name "-tls") .clientCaSecret $.Values.etcd.tlsSecret $.Values.etcd.passwordSecret) }}
{{- $identity = printf "/etc/meridian-secrets/%s-tls/tls" $name }}
{{- $config = mergeOverwrite (include "meridian.direct" $ | fromYaml) .config }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- $metadata | nindent 2 }}
data:
  meridian.toml: |
    {{- include "meridian.toml" (list "" $config) | trim | nindent 4 }}
{{- end }}
{{- $secrets = compact $secrets | uniq }}
---
# A StatefulSet, because the member list needs a DNS name for each gateway.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- $metadata | nindent 2 }}
spec:
  replicas: {{ .replicas }}
  serviceName: {{ $name }}
  # No pod waits for another, because none becomes ready while the home is down. Updates replace one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $selector | nindent 8 }}
      annotations:
        {{- merge (dict "checksum/config" (toJson $config | sha256sum)) .podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- mergeOverwrite (include "meridian.podDefaults" (list $ "gateway") | fromYaml) .podSpec | toYaml | nindent 6 }}
      {{- with .tokenSecret }}
      initContainers:
        - name: setup
          image: {{ $image }}
          args: [join, --name, "$(POD)", --address, {{ quote $host }}]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: MERIDIAN_TOKEN
              valueFrom: {secretKeyRef: {name: {{ quote . }}, key: token}}
          securityContext: {{ toJson $security }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/meridian}
      {{- end }}
      containers:
        - name: meridian
          image: {{ $image }}
          env:
            - {name: MERIDIAN__ADMIN__LISTEN, value: "{{ ternary "[::]" "0.0.0.0" $.Values.ipv6 }}:19379"}
            - {name: MERIDIAN__ADMIN__TLS__CERT, value: {{ $identity }}.crt}
            - {name: MERIDIAN__ADMIN__TLS__KEY, value: {{ $identity }}.key}
            {{- with $.Values.admin.tokenSecret }}
            - {name: MERIDIAN__ADMIN__TOKEN_FILE, value: /etc/meridian-secrets/{{ . }}/tokens}
            {{- end }}
            {{- if .tokenSecret }}
            - {name: MERIDIAN__LOG__FORMAT, value: json}
            {{- else }}
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: MERIDIAN__NODE__NAME, value: "$(POD)"}
            {{- if not $config.gateway.etcd.advertise }}
            - {name: MERIDIAN__GATEWAY__ETCD__ADVERTISE, value: "https://{{ $host }}:2379"}
            {{- end }}
            {{- end }}
          ports:
            - {name: admin, containerPort: 19379}
            - {name: relay, containerPort: 7380, protocol: UDP}
            - {name: etcd, containerPort: 2379}
          startupProbe:
            httpGet: {path: /healthz, port: admin, scheme: HTTPS}
            periodSeconds: 1
            failureThreshold: 120
          livenessProbe:
            httpGet: {path: /healthz, port: admin, scheme: HTTPS}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
          # Accepts connections until the pod has been removed from the Service on every machine.
          lifecycle:
            preStop:
              sleep: {seconds: 5}
          resources: {{ toJson .resources }}
          securityContext: {{ toJson $security }}
          volumeMounts:
            {{- if .tokenSecret }}
            - {name: state, mountPath: /var/lib/meridian}
            {{- else }}
            - {name: config, mountPath: /etc/meridian, readOnly: true}
            {{- end }}
            - {name: run, mountPath: /run/meridian}
            - {name: tmp, mountPath: /var/tmp}
            {{- range $n, $secret := $secrets }}
            - {name: secret-{{ $n }}, mountPath: /etc/meridian-secrets/{{ $secret }}, readOnly: true}
            {{- end }}
      volumes:
        {{- if .tokenSecret }}
        - {name: state, emptyDir: {}}
        {{- else }}
        - {name: config, configMap: {name: {{ $name }}}}
        {{- end }}
        - {name: run, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        {{- range $n, $secret := $secrets }}
        - {name: secret-{{ $n }}, secret: {secretName: {{ quote $secret }}, defaultMode: 288}} # 0440
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- $metadata | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- $metadata | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- $selector | nindent 4 }}
  ports:
    - {name: admin, port: 19379}
{{- end }}
{{- end }}
