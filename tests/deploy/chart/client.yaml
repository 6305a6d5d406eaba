# A pod for `kubectl exec`, whose programs use the release's Service.
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  securityContext:
    runAsNonRoot: true
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: client
      image: tools
      imagePullPolicy: IfNotPresent
      env:
        - {name: ETCDCTL_ENDPOINTS, value: "https://meridian.default.svc:2379"}
        - {name: ETCDCTL_CACERT, value: /credentials/ca.crt}
        - {name: ETCDCTL_CERT, value: /credentials/tls.crt}
        - {name: ETCDCTL_KEY, value: /credentials/tls.key}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: credentials, mountPath: /credentials, readOnly: true}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - {name: credentials, secret: {secretName: meridian-client-app}}
    - {name: tmp, emptyDir: {}}
