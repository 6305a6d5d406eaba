{{- range $role := list "hub" "gateway" }}
{{- with get $.Values $role }}
{{- if int .replicas }}
{{- $name := printf "%s-%s" $.Release.Name $role }}
{{- $metadata := include "meridian.metadata" (list $ $role $name) }}
{{- $selector := include "meridian.selector" (list $ $role) }}
{{- $settings := include "meridian.settings" (list $ $role) | fromYaml }}
{{- $config := mergeOverwrite $settings.config .config }}
{{- $toml := include "meridian.toml" (list "" $config) | trim }}
{{- $isSite := hasKey $config "move" }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- $metadata | nindent 2 }}
data:
  meridian.toml: |
    {{- $toml | nindent 4 }}
---
# A StatefulSet, because a node's name must match its certificate.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- $metadata | nindent 2 }}
spec:
  replicas: {{ .replicas }}
  serviceName: {{ $name }}
  # All pods must start while the home is down, although none becomes ready. Updates replace one at a time.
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
        {{- merge (dict "checksum/config" (sha256sum $toml)) .podAnnotations | toYaml | nindent 8 }}
    spec:
      {{- mergeOverwrite (include "meridian.podDefaults" (list $ $role) | fromYaml) .podSpec | toYaml | nindent 6 }}
      containers:
        - name: meridian
          image: {{ required "image.repository is required" $.Values.image.repository }}:{{ $.Values.image.tag | default $.Chart.AppVersion }}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: MERIDIAN__NODE__NAME
              value: $(POD)
            {{- range $settings.tlsTables }}
            - name: MERIDIAN__{{ . }}__CERT
              value: /etc/meridian-tls/$(POD).crt
            - name: MERIDIAN__{{ . }}__KEY
              value: /etc/meridian-tls/$(POD).key
            {{- end }}
            {{- if or $isSite (dig "link" "hubs" "" $config) }}
            - name: MERIDIAN__{{ ternary "MOVE" "LINK" $isSite }}__ADVERTISE
              value: "{{ ternary "[$(POD_IP)]" "$(POD_IP)" $.Values.ipv6 }}:7380"
            {{- end }}
            {{- if and (eq $role "gateway") (not (dig "gateway" "etcd" "advertise" "" $config)) }}
            - name: MERIDIAN__GATEWAY__ETCD__ADVERTISE
              value: https://$(POD).{{ $name }}.{{ $.Release.Namespace }}.svc:2379
            {{- end }}
          ports:
            - {name: admin, containerPort: 19379}
            - {name: relay, containerPort: 7380, protocol: UDP}
            {{- if eq $role "hub" }}
            - {name: hub, containerPort: 7379, protocol: UDP}
            {{- else }}
            - {name: etcd, containerPort: 2379}
            {{- end }}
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
          {{- if eq $role "gateway" }}
          # Accepts connections until the pod has been removed from the Service on every machine.
          lifecycle:
            preStop:
              sleep: {seconds: 5}
          {{- end }}
          resources: {{ toJson .resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/meridian, readOnly: true}
            - {name: tls, mountPath: /etc/meridian-tls, readOnly: true}
            - {name: run, mountPath: /run/meridian}
            - {name: tmp, mountPath: /var/tmp}
            {{- if $isSite }}
            - {name: state, mountPath: /var/lib/meridian}
            {{- end }}
            {{- range $n, $secret := $settings.secrets }}
            - {name: secret-{{ $n }}, mountPath: /etc/meridian-secrets/{{ $secret }}, readOnly: true}
            {{- end }}
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
        - {name: run, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        # All pods of a StatefulSet have the same volumes. Each selects its own files by name.
        - name: tls
          projected:
            defaultMode: 288 # 0440
            sources:
              {{- range until (int .replicas) }}
              - secret:
                  name: {{ $name }}-{{ . }}-tls
                  items:
                    - {key: tls.crt, path: {{ $name }}-{{ . }}.crt}
                    - {key: tls.key, path: {{ $name }}-{{ . }}.key}
                    {{- if eq . 0 }}
                    - {key: ca.crt, path: ca.crt}
                    {{- end }}
              {{- end }}
        {{- range $n, $secret := $settings.secrets }}
        - {name: secret-{{ $n }}, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}
        {{- end }}
  {{- if $isSite }}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: {{ .storage.size }}}
        {{- with .storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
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
{{- end }}
