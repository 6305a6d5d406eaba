{{/* What several objects share. COMPONENT is site, witness or gateways: the name of its values. */}}

{{/* Takes (list $ COMPONENT), or (list $) for all pods. */}}
{{- define "meridian.selector" -}}
app.kubernetes.io/name: meridian
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
{{- range rest . }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{/* Takes (list $ SUFFIX). It ends with the labels, so that more can follow. */}}
{{- define "meridian.metadata" -}}
{{- $root := first . -}}
name: {{ list $root.Release.Name (last .) | compact | join "-" }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "meridian.selector" (list $root) | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
{{- end }}

{{/* A workload's selector and template. Takes (list $ COMPONENT); "meridian.COMPONENT" has the parts that differ. */}}
{{- define "meridian.pods" }}
{{- $root := first . }}
{{- $values := get $root.Values (last .) }}
{{- $own := include (print "meridian." (last .)) $root | fromYaml }}
{{- $selector := include "meridian.selector" . }}
{{- $fields := mergeOverwrite (include "meridian.podDefaults" . | fromYaml) ($own.spec | default dict) $values.podSpec -}}
selector:
  matchLabels:
    {{- $selector | nindent 4 }}
template:
  metadata:
    {{- $labels := set (fromYaml $selector) "meridian/serves-clients" (ne (last .) "witness" | toString) }}
    labels: {{ merge $labels ($values.podLabels | default dict) | toJson }}
    annotations: {{ merge dict ($own.annotations | default dict) $values.podAnnotations | toJson }}
  spec:
    {{- omit $fields "volumes" "containers" | toYaml | nindent 4 }}
    containers:
      - name: meridian
        image: {{ $root.Values.image.repository }}:{{ $root.Values.image.tag | default $root.Chart.AppVersion }}
        args: {{ toJson $own.args }}
        env:
          {{- range $name, $field := dict "POD" "metadata.name" "POD_UID" "metadata.uid" "POD_IP" "status.podIP" }}
          - name: {{ $name }}
            valueFrom: {fieldRef: {fieldPath: {{ $field }}}}
          {{- end }}
          - name: MERIDIAN__ADMIN__METRICS_LISTEN
            value: "{{ ternary "[::]" "0.0.0.0" $root.Values.ipv6 }}:19380"
          {{- range $own.env }}
          - {{ toJson . }}
          {{- end }}
        {{- with $values.envFrom }}
        envFrom: {{ toJson . }}
        {{- end }}
        ports:
          - {name: metrics, containerPort: 19380}
        # A pod without data waits for its installation, and opens no port until then.
        startupProbe:
          httpGet: {path: /healthz, port: metrics}
          periodSeconds: 1
          failureThreshold: 86400
          terminationGracePeriodSeconds: 90
        # A node closes this port while it restarts itself for new settings.
        livenessProbe:
          httpGet: {path: /healthz, port: metrics}
          timeoutSeconds: 5
          failureThreshold: 12
          terminationGracePeriodSeconds: 90
        readinessProbe:
          httpGet: {path: /available, port: metrics}
          periodSeconds: 2
          timeoutSeconds: 2
        # Accepts connections until every node has taken the pod out of the Service.
        lifecycle:
          preStop:
            sleep: {seconds: 3}
        resources: {{ toJson $values.resources }}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts:
          - {name: data, mountPath: /var/lib/meridian}
          - {name: run, mountPath: /run/meridian}
          - {name: tmp, mountPath: /var/tmp}
          {{- range $own.volumeMounts }}
          - {{ toJson . }}
          {{- end }}
      {{- range $fields.containers }}
      - {{ toJson . }}
      {{- end }}
    volumes:
      - {name: run, emptyDir: {}}
      - {name: tmp, emptyDir: {}}
      {{- range concat ($own.volumes | default list) ($fields.volumes | default list) }}
      - {{ toJson . }}
      {{- end }}
{{- end }}

{{/* The fields of a pod that podSpec can override. Takes (list $ COMPONENT). */}}
{{- define "meridian.podDefaults" -}}
automountServiceAccountToken: false
enableServiceLinks: false
terminationGracePeriodSeconds: 90
imagePullSecrets: {{ toJson (first .).Values.image.pullSecrets }}
securityContext:
  runAsNonRoot: true
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
topologySpreadConstraints:
  {{- range $key := list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
  - topologyKey: {{ $key }}
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels:
        {{- include "meridian.selector" $ | nindent 8 }}
  {{- end }}
{{- end }}

{{/* The specification of a StatefulSet, without its size. Takes (list $ COMPONENT). */}}
{{- define "meridian.statefulPods" }}
{{- $root := first . }}
{{- $storage := (get $root.Values (last .)).storage -}}
serviceName: {{ $root.Release.Name }}-{{ $root.Values.region }}
# After an outage no pod becomes ready without the others. With this policy, an update deletes a pod even if another is down.
podManagementPolicy: Parallel
{{ include "meridian.pods" . }}
volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources:
        requests: {storage: {{ $storage.size }}}
      {{- with $storage.className }}
      storageClassName: {{ quote . }}
      {{- end }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "meridian.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "meridian.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "meridian.selector" . | nindent 6 }}
{{- end }}

{{/* The parts of a pod that runs `meridian pod`, as YAML. Takes (list $ COMPONENT). */}}
{{- define "meridian.followsValues" }}
{{- $root := first . -}}
args: [pod, --component={{ last . }}, --name=$(POD), --uid=$(POD_UID), --values=/etc/meridian-values/values.json]
volumeMount: {name: values, mountPath: /etc/meridian-values, readOnly: true}
volume: {name: values, secret: {secretName: {{ $root.Release.Name }}-values, defaultMode: 0440}}
{{- end }}

{{/* The annotations that ask for a private address which other regions can reach. Each cloud ignores those of the others. */}}
{{- define "meridian.internalBalancer" -}}
service.beta.kubernetes.io/aws-load-balancer-scheme: internal
service.beta.kubernetes.io/aws-load-balancer-internal: "true"
service.beta.kubernetes.io/azure-load-balancer-internal: "true"
networking.gke.io/load-balancer-type: Internal
networking.gke.io/internal-load-balancer-allow-global-access: "true"
{{- end }}
