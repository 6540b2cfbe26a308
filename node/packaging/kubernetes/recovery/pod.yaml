# Runs `cluster managers recover` on the volume of a stopped manager. See "A lost majority of the managers" in docs/operate/kubernetes.md.
apiVersion: v1
kind: Pod
metadata:
  name: recover
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 7420
    runAsGroup: 7420
    fsGroup: 7420
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: recover
      image: understudy:0.4
      args:
        - cluster
        - managers
        - recover
        - --data-dir=/data/understudy
        # - --yes
      env:
        - {name: UNDERSTUDY_TLS_CERT, value: /tls/tls.crt}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: tls, mountPath: /tls, readOnly: true}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-manager-0}
    - name: tls
      secret: {secretName: understudy-admin-tls, defaultMode: 0440}
